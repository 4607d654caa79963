"""Invalid arguments are refused before anything is sent, with an error that names argument, value and limit."""

import re
from inspect import isawaitable, signature

import pytest

from tests.support.peer import ANONYMOUS, Peer, open_to
from trio_extreme import (
    ANY,
    END,
    NO_STREAM,
    START,
    STREAM_EXISTS,
    Acl,
    DefaultAcl,
    FrameTooLarge,
    InvalidArgument,
    NewEvent,
    PersistentSettings,
    Position,
    StreamMetadata,
)
from trio_extreme.model.events import MAX_EVENT_SIZE
from trio_extreme.model.values import MAX_NUMBER
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import MAX_FRAME_SIZE

# The client refuses these calls itself, so one server is enough.
pytestmark = pytest.mark.parametrize("version", ["4.1.1"])

LAST_POSITION = Position(MAX_NUMBER, MAX_NUMBER, inclusive=True)

# Invalid values of each kind of argument, with the error.
NAMES = [
    ("", "stream must be a non-empty string, not ''"),
    (b"s", "stream must .*not b's'"),
    (None, "stream must .*not None"),
    ("\ud800", "stream: half of a surrogate pair"),
    ("$$", r"stream must not be '\$\$': servers"),
]
STREAMS = [*NAMES, ("$all", r"stream must not be '\$all': use read_all\(\).*subscribe_all_live\(\)")]
OWNERS = [*NAMES, ("$$s", r"stream must be 's', not '\$\$s', which holds its metadata"), ("$$$all", r"be '\$all'")]


def invalid(requirement, values):
    return [(value, f"^{requirement}, not {re.escape(repr(value))}") for value in values]


GROUPS = [*invalid("group must be a non-empty string", ["", b"g"]), ("\ud800", "group: half of a surrogate pair")]
EXPECTED = invalid("expected must .*", [-3, -5, -4.0, MAX_NUMBER, 2**63, None, "0", 1.0, True, [], START])
EXPECTED_OR_EXISTS = [*EXPECTED, (STREAM_EXISTS, "ANY or NO_STREAM, not")]
NUMBERS = (-1, -2, MAX_NUMBER, "0", 1.0, True, Position(0, 0))
POSITIONS = (0, Position(0, -1), Position(-1, -1), Position(0, 2**63), Position(2**63, 0), Position("0", "0"))
STARTS = invalid("start must be an event number .*", NUMBERS)
LOG_STARTS = invalid("start must be the Position of an event.*", POSITIONS)
FROM_END = (END, "start: no events come after END")
COUNTS = invalid("count must be 1 or more.*", [0, -1, "1", 1.0, True])
PAGE_SIZES = invalid("page_size must be from 1 to 4096", [0, 4097, True])
FILTERS = invalid(r"filter must be a Filter such as Filter\.by_stream.*", ["s-", ["s-"]])
ON_AHEAD = invalid("on_ahead must be 'wait' or 'raise'", ["skip"])
GROUP = {"stream": NAMES, "group": GROUPS}
GROUP_WITH_SETTINGS = GROUP | {"settings": invalid("settings must be a PersistentSettings", [{}])}

VALID = {
    "stream": "s",
    "group": "g",
    "events": NewEvent("tested"),
    "expected": ANY,
    "number": 0,
    "metadata": StreamMetadata(),
    "acl": DefaultAcl(),
    "settings": PersistentSettings(),
    "message": schema.ReadEvent(),
    "id": 0,
}
INVALID = {
    "append": {
        "stream": STREAMS,
        "expected": EXPECTED,
        "events": [(v, f"events must be NewEvent objects, not {type(v).__name__}; NewEvent") for v in ("x", {}, None)],
    },
    "delete_stream": {"stream": STREAMS, "expected": EXPECTED_OR_EXISTS},
    "transaction": {"stream": STREAMS, "expected": EXPECTED_OR_EXISTS},
    "continue_transaction": {"id": invalid("id must .*", [-1])},
    "get_metadata": {"stream": OWNERS},
    "set_metadata": {
        "stream": OWNERS,
        "expected": EXPECTED,
        "metadata": [
            ({"$maxCount": 3}, "metadata must be a StreamMetadata, not"),
            (StreamMetadata.parse(b"no"), "metadata: the stored JSON is invalid"),
        ],
    },
    "update_metadata": {
        "stream": OWNERS,
        "max_count": invalid("max_count must be a whole number.*", [0]),
        "max_age": invalid("max_age must be a timedelta.*", [60]),
        "acl": invalid("acl must be an Acl", ["$all"]),
        "custom": [({"$maxCount": 3}, r"custom: '\$maxCount' has its own argument, max_count")],
    },
    "set_default_acl": {"acl": invalid("acl must be a DefaultAcl", [Acl()]), "expected": EXPECTED},
    "read_event": {"stream": STREAMS, "number": invalid("number must be an event number .*", [*NUMBERS, None])},
    "last_number": {"stream": STREAMS},
    "read_stream": {"stream": STREAMS, "start": [*STARTS, FROM_END], "count": COUNTS, "page_size": PAGE_SIZES},
    "read_all": {"start": [*LOG_STARTS, FROM_END], "count": COUNTS, "page_size": PAGE_SIZES, "filter": FILTERS},
    "subscribe": {
        "stream": STREAMS,
        "start": [*STARTS, (None, "start must")],
        # No event can follow the last number.
        "after": invalid("after must .*", [*NUMBERS, MAX_NUMBER - 1, START]),
        "on_ahead": ON_AHEAD,
    },
    "subscribe_all": {
        "start": [*LOG_STARTS, (None, "start must")],
        "after": invalid("after must .*", [*POSITIONS, START]),
        "filter": FILTERS,
        "on_ahead": ON_AHEAD,
    },
    "subscribe_live": {"stream": STREAMS},
    "subscribe_persistent": {
        **GROUP,
        "in_flight": invalid("in_flight must be from 1 to 2,147,483,647", [0, -1, 2**31, True]),
        "on_error": invalid(r"on_error must be NakAction\.RETRY, NakAction\.PARK, NakAction\.STOP or None", ["PARK"]),
    },
    "create_persistent": GROUP_WITH_SETTINGS,
    "update_persistent": GROUP_WITH_SETTINGS,
    "ensure_persistent": GROUP_WITH_SETTINGS,
    "delete_persistent": GROUP,
    "ping": {"credentials": [(("admin", "x"), r"credentials must be Credentials\('user', 'password'\), not tuple")]},
    "execute": {
        "message": [
            ("ping", "message must be a request .*not str"),
            (schema.WriteEvents(event_stream_id="$$"), r"stream must not be '\$\$'"),
            (schema.WriteEventsCompleted(), "WRITE_EVENTS_COMPLETED is not for"),
            (schema.IdentifyClient(), "IDENTIFY_CLIENT is not for"),
            (schema.SubscribeToStream(), "SUBSCRIBE_TO_STREAM is not for"),
            (schema.ReadStreamEvents(), "READ_STREAM_EVENTS_FORWARD or"),
        ],
        "command": [
            ("READ_EVENT", r"command must be one of trio_extreme\.messages\.Command, not 'READ_EVENT'"),
            (Command.READ_ALL_EVENTS_FORWARD, "carries a ReadAllEvents, not ReadEvent"),
        ],
    },
}


async def call(method, **arguments):
    """Call it with valid values for its other arguments. Readers and subscriptions must refuse before they are used."""
    required = {name: VALID[name] for name, each in signature(method).parameters.items() if each.default is each.empty}
    result = method(**required | arguments)
    if isawaitable(result):
        await result


@pytest.mark.parametrize(("method", "argument"), [(method, name) for method in INVALID for name in INVALID[method]])
async def test_an_invalid_argument_is_refused_and_nothing_is_sent(conn, method, argument):
    before = conn.statistics().frames_sent
    for value, message in INVALID[method][argument]:
        with pytest.raises(InvalidArgument, match=message):
            await call(getattr(conn, method), **{argument: value})
    await conn.ping()
    assert conn.statistics().frames_sent == before + 1


@pytest.mark.parametrize("number", [2**31 - 1, 2**31, 2**62])
async def test_protocol_version_3_refuses_numbers_above_32_bits(version, number):
    peer = Peer()
    refusal = f"must be at most 2,147,483,646 .*not {number}; .*protocol_version=4"
    async with open_to(peer, ANONYMOUS.replace(protocol_version=3)) as conn:
        for method in sorted(INVALID.keys() - {"read_all", "subscribe_all"}):
            for argument in INVALID[method].keys() & {"expected", "number", "start", "after"}:
                with pytest.raises(InvalidArgument, match=f"^{argument} {refusal}"):
                    await call(getattr(conn, method), **{argument: number})
        for method in (conn.create_persistent, conn.update_persistent, conn.ensure_persistent):
            with pytest.raises(InvalidArgument, match=f"^start_from {refusal}"):
                await method("s", "g", PersistentSettings(start_from=number))
        conn.read_stream("s", start=2**31 - 2)
        conn.subscribe("s", after=2**31 - 2)
    assert peer.commands() == []


async def test_values_at_the_limits_are_accepted(conn):
    conn.read_stream("$$people", start=MAX_NUMBER - 1, count=1, page_size=4096)
    conn.read_all(start=LAST_POSITION, page_size=1)
    conn.subscribe("\u0161ta \U0001f600", after=MAX_NUMBER - 2)
    conn.subscribe_all(after=LAST_POSITION)
    conn.subscribe_all(after=Position(0, 0))
    conn.transaction("s", expected=MAX_NUMBER - 1)
    for stream in ("$ce-people", "$all"):
        await conn.get_metadata(stream)


async def test_start_and_after_exclude_each_other_even_if_they_mean_the_same(conn):
    with pytest.raises(InvalidArgument, match=r"^after=6 and start=7 exclude each other"):
        conn.subscribe("s", start=7, after=6)


async def test_an_append_above_the_frame_limit_is_not_sent(conn):
    events = [NewEvent("large", bytes(14_000_000)) for _ in range(5)]
    before = conn.statistics().bytes_sent
    with pytest.raises(FrameTooLarge, match=f"the limit is {MAX_FRAME_SIZE:,}") as caught:
        await conn.append("s", events)
    assert caught.value.size == 5 * (14_000_000 + len("large") + 16)
    assert caught.value.limit == MAX_FRAME_SIZE
    await conn.ping()
    assert conn.statistics().bytes_sent - before < 100


@pytest.mark.long
async def test_the_largest_frame_is_accepted(conn):
    """A length of exactly 64 MiB goes through; one byte more is refused before anything is sent."""
    sizes = [bytes(MAX_FRAME_SIZE // 5 - 100)] * 5
    # Everything but the data stays as it is: the lengths before it keep their number of bytes.
    sizes[4] += bytes(MAX_FRAME_SIZE - _frame_length("s", sizes))
    assert _frame_length("s", sizes) == MAX_FRAME_SIZE
    result = await conn.append("s", [NewEvent("t", data) for data in sizes], expected=NO_STREAM)
    assert result.last == 4
    assert [len(event.data) async for event in conn.read_stream("s", page_size=1)] == [len(data) for data in sizes]

    before = conn.statistics().bytes_sent
    sizes[4] += b"+"
    with pytest.raises(FrameTooLarge, match=f"has {MAX_FRAME_SIZE + 1:,} bytes; the limit is {MAX_FRAME_SIZE:,}"):
        await conn.append("s", [NewEvent("t", data) for data in sizes])
    assert conn.statistics().bytes_sent == before


def _frame_length(stream, data):
    """The length that the frame of such an append by admin/changeit has."""
    events = [schema.NewEvent(event_id=bytes(16), event_type="t", data=item, metadata=b"") for item in data]
    message = schema.WriteEvents(event_stream_id=stream, expected_version=-1, events=events, require_master=True)
    schema.fill_required(message)
    return 18 + len(b"\x05admin\x08changeit") + message.ByteSize()


async def test_the_largest_event_is_written_and_read(conn):
    """The limit counts data, metadata and twice the type: docs/internals/protocol.md, 3.1."""
    largest = NewEvent("t", bytes(MAX_EVENT_SIZE - 2))
    await conn.append("s", largest)
    assert len((await conn.read_event("s", END)).data) == MAX_EVENT_SIZE - 2
