"""Invalid arguments are refused before anything is sent, with an error that names argument, value and limit."""

import pytest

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
from trio_extreme.model.filters import Filter
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import MAX_FRAME_SIZE

# The client refuses these calls itself, so one server is enough.
pytestmark = pytest.mark.parametrize("version", ["4.1.1"])

EVENT = NewEvent("tested", b"data")

CALLS = {
    "append to nothing": (lambda conn: conn.append("", EVENT), r"stream must be a non-empty string, not ''"),
    "append to $all": (lambda conn: conn.append("$all", EVENT), r"stream must not be '\$all': use read_all\(\)"),
    "append to the metadata of nothing": (lambda conn: conn.append("$$", EVENT), r"stream must not be '\$\$': servers"),
    "delete the metadata of nothing": (lambda conn: conn.delete_stream("$$", expected=ANY), r"must not be '\$\$'"),
    "execute a write to the metadata of nothing": (
        lambda conn: conn.execute(schema.WriteEvents(event_stream_id="$$", expected_version=ANY)),
        r"stream must not be '\$\$'",
    ),
    "create a group of $$": (lambda conn: conn.create_persistent("$$", "g"), r"must not be '\$\$'"),
    "append to bytes": (lambda conn: conn.append(b"s", EVENT), r"stream must .*not b's'"),
    "append text": (lambda conn: conn.append("s", "data"), r"events must be NewEvent objects, not str"),
    "append an empty dict": (lambda conn: conn.append("s", {}), r"events must be NewEvent objects, not dict; NewEvent"),
    "append None": (lambda conn: conn.append("s", None), r"events must be NewEvent objects, not NoneType"),
    "append at -3": (lambda conn: conn.append("s", EVENT, expected=-3), r"expected must .*not -3"),
    "append at True": (lambda conn: conn.append("s", EVENT, expected=True), r"expected must .*not True"),
    "append at START": (lambda conn: conn.append("s", EVENT, expected=START), r"expected must .*START"),
    "append at the tombstone": (
        lambda conn: conn.append("s", EVENT, expected=2**63 - 1),
        r"expected must .*not 9223372036854775807",
    ),
    "append above a number": (
        lambda conn: conn.append("s", EVENT, expected=2**63),
        r"expected must .*not 9223372036854775808",
    ),
    "delete nothing": (lambda conn: conn.delete_stream("", expected=ANY), r"stream must .*not ''"),
    "delete $all": (lambda conn: conn.delete_stream("$all", expected=ANY), r"stream must not be '\$all'"),
    "delete what exists": (
        lambda conn: conn.delete_stream("s", expected=STREAM_EXISTS),
        r"ANY or NO_STREAM, not",
    ),
    "metadata of nothing": (lambda conn: conn.get_metadata(""), r"stream must .*not ''"),
    "metadata of metadata": (
        lambda conn: conn.get_metadata("$$s"),
        r"stream must be 's', not '\$\$s', which holds its metadata",
    ),
    "set metadata of metadata": (lambda conn: conn.set_metadata("$$s", StreamMetadata()), r"stream must be 's'"),
    "set no metadata": (
        lambda conn: conn.set_metadata("s", {"$maxCount": 3}),
        r"metadata must be a StreamMetadata, not",
    ),
    "set metadata at -3": (
        lambda conn: conn.set_metadata("s", StreamMetadata(), expected=-3),
        r"expected must .*not -3",
    ),
    "set metadata that could not be read": (
        lambda conn: conn.set_metadata("s", StreamMetadata.parse(b"no")),
        r"metadata: the stored JSON is invalid",
    ),
    "update metadata of metadata": (lambda conn: conn.update_metadata("$$s", max_count=3), r"stream must be 's'"),
    "update with count 0": (lambda conn: conn.update_metadata("s", max_count=0), r"max_count must be a whole number"),
    "update with a number of seconds": (
        lambda conn: conn.update_metadata("s", max_age=60),
        r"max_age must be a timedelta",
    ),
    "update with a role": (
        lambda conn: conn.update_metadata("s", acl="$all"),
        r"acl must be an Acl, not '\$all'",
    ),
    "update with a key of the server's": (
        lambda conn: conn.update_metadata("s", custom={"$maxCount": 3}),
        r"custom: '\$maxCount' has its own argument, max_count",
    ),
    "set no default rights": (lambda conn: conn.set_default_acl(Acl()), r"acl must be a DefaultAcl, not"),
    "set default rights at -3": (
        lambda conn: conn.set_default_acl(DefaultAcl(), expected=-3),
        r"expected must .*not -3",
    ),
    "read event -2": (lambda conn: conn.read_event("s", -2), r"number must be an event number .*not -2"),
    "read event 1.5": (lambda conn: conn.read_event("s", 1.5), r"number must .*not 1.5"),
    "read an event of nothing": (lambda conn: conn.read_event("", 0), r"stream must .*not ''"),
    "last number of nothing": (lambda conn: conn.last_number(""), r"stream must .*not ''"),
    "create a group of $all": (
        lambda conn: conn.create_persistent("$all", "g"),
        r"stream must not be '\$all': over TCP",
    ),
    "create a group of nothing": (lambda conn: conn.create_persistent("", "g"), r"stream must .*not ''"),
    "create a group without a name": (
        lambda conn: conn.create_persistent("s", ""),
        r"group must be a non-empty string, not ''",
    ),
    "create a group named by bytes": (lambda conn: conn.create_persistent("s", b"g"), r"group must .*not b'g'"),
    "create a group with half a character": (
        lambda conn: conn.create_persistent("s", "\ud800"),
        r"group: half of a surrogate pair",
    ),
    "create a group as a dict says": (
        lambda conn: conn.create_persistent("s", "g", {}),
        r"settings must be a PersistentSettings, not {}",
    ),
    "update a group without a name": (
        lambda conn: conn.update_persistent("s", "", PersistentSettings()),
        r"group must .*not ''",
    ),
    "ensure a group of $all": (
        lambda conn: conn.ensure_persistent("$all", "g"),
        r"stream must not be '\$all': over TCP",
    ),
    "delete a group of $all": (
        lambda conn: conn.delete_persistent("$all", "g"),
        r"stream must not be '\$all': over TCP",
    ),
    "delete a group without a name": (lambda conn: conn.delete_persistent("s", ""), r"group must .*not ''"),
    "as a pair": (
        lambda conn: conn.ping(credentials=("admin", "secret")),
        r"credentials must be Credentials\('user', 'password'\), not tuple",
    ),
    "execute a name": (
        lambda conn: conn.execute(schema.ReadEvent(), command="READ_EVENT"),
        r"command must be one of trio_extreme\.messages\.Command, not 'READ_EVENT'",
    ),
    "execute no message": (lambda conn: conn.execute("ping"), r"message must be a request .*not str"),
    "execute a reply": (lambda conn: conn.execute(schema.WriteEventsCompleted()), r"WRITE_EVENTS_COMPLETED is not for"),
    "execute what is the session's": (
        lambda conn: conn.execute(schema.IdentifyClient()),
        r"IDENTIFY_CLIENT is not for",
    ),
    "execute what is a subscription's": (
        lambda conn: conn.execute(schema.SubscribeToStream()),
        r"SUBSCRIBE_TO_STREAM is not for",
    ),
    "execute with two commands": (
        lambda conn: conn.execute(schema.ReadStreamEvents()),
        r"READ_STREAM_EVENTS_FORWARD or",
    ),
    "execute with another command": (
        lambda conn: conn.execute(schema.ReadEvent(), command=Command.READ_ALL_EVENTS_FORWARD),
        r"carries a ReadAllEvents, not ReadEvent",
    ),
}


@pytest.mark.parametrize("name", CALLS)
async def test_calls(conn, name):
    call, message = CALLS[name]
    before = conn.statistics().frames_sent
    with pytest.raises(InvalidArgument, match=message):
        await call(conn)
    await conn.ping()
    assert conn.statistics().frames_sent == before + 1


VERBS = {
    "a transaction on the metadata of nothing": (
        lambda conn: conn.transaction("$$", expected=ANY),
        r"stream must not be '\$\$'",
    ),
    "a stream without a name": (lambda conn: conn.read_stream(""), r"stream must .*not ''"),
    "$all as a stream": (lambda conn: conn.read_stream("$all"), r"stream must not be '\$all'.*read_all\(\)"),
    "count 0": (lambda conn: conn.read_stream("s", count=0), r"count must be 1 or more.*not 0"),
    "count -1": (lambda conn: conn.read_all(count=-1), r"count must .*not -1"),
    "page size 0": (lambda conn: conn.read_stream("s", page_size=0), r"page_size must be from 1 to 4096, not 0"),
    "page size 4097": (lambda conn: conn.read_all(page_size=4097), r"page_size must .*not 4097"),
    "from -1": (lambda conn: conn.read_stream("s", start=-1), r"start must be an event number .*not -1"),
    "from a position": (lambda conn: conn.read_stream("s", start=Position(1, 1)), r"start must be an event number"),
    "from the end on": (lambda conn: conn.read_stream("s", start=END), r"start: no events come after END"),
    "the log from the end on": (lambda conn: conn.read_all(start=END), r"start: no events come after END"),
    "the log from a number": (lambda conn: conn.read_all(start=3), r"start must be the Position of an event.*not 3"),
    "the log from below": (lambda conn: conn.read_all(start=Position(-5, -5)), r"start must be the Position"),
    "what is no filter": (
        lambda conn: conn.read_all(filter="s-"),
        r"filter must be a Filter such as Filter\.by_stream.*not 's-'",
    ),
    "to follow what is no filter": (lambda conn: conn.subscribe_all(filter=["s-"]), r"filter must .*not \['s-'\]"),
    "a filter of nothing": (lambda conn: conn.read_all(filter=Filter.by_type()), "filter: give either"),
    "live from nothing": (lambda conn: conn.subscribe_live(""), r"stream must .*not ''"),
    "a transaction on nothing": (lambda conn: conn.transaction("", expected=ANY), r"stream must .*not ''"),
    "a transaction on what exists": (
        lambda conn: conn.transaction("s", expected=STREAM_EXISTS),
        r"ANY or NO_STREAM, not",
    ),
    "a transaction at -3": (lambda conn: conn.transaction("s", expected=-3), r"expected must .*not -3"),
    "a transaction without an id": (lambda conn: conn.continue_transaction(-1), r"id must be .*not -1"),
    "a group of $all": (lambda conn: conn.subscribe_persistent("$all", "g"), r"stream must not be '\$all': over TCP"),
    "a group of nothing": (lambda conn: conn.subscribe_persistent("", "g"), r"stream must .*not ''"),
    "a group without a name": (
        lambda conn: conn.subscribe_persistent("s", ""),
        r"group must be a non-empty string, not ''",
    ),
    "none in flight": (
        lambda conn: conn.subscribe_persistent("s", "g", in_flight=0),
        r"in_flight must be from 1 to 2,147,483,647, not 0",
    ),
    "fewer than none in flight": (
        lambda conn: conn.subscribe_persistent("s", "g", in_flight=-1),
        r"in_flight must .*not -1",
    ),
    "more in flight than can be said": (
        lambda conn: conn.subscribe_persistent("s", "g", in_flight=2**31),
        r"in_flight must .*not 2147483648",
    ),
    "in flight: True": (lambda conn: conn.subscribe_persistent("s", "g", in_flight=True), r"in_flight must .*not True"),
    "on error: park": (
        lambda conn: conn.subscribe_persistent("s", "g", on_error="PARK"),
        r"on_error must be one of NakAction\.PARK, .* or None, not 'PARK'",
    ),
    "live from $all": (lambda conn: conn.subscribe_live("$all"), r"stream must not be '\$all'.*subscribe_all_live\(\)"),
}


@pytest.mark.parametrize("name", VERBS)
async def test_reads_subscriptions_and_transactions(conn, name):
    """These are refused by the call itself, not by the first step of the iteration."""
    call, message = VERBS[name]
    before = conn.statistics().frames_sent
    with pytest.raises(InvalidArgument, match=message):
        call(conn)
    assert conn.statistics().frames_sent == before


async def test_an_append_of_70_megabytes(conn):
    events = [NewEvent("large", bytes(14_000_000)) for _ in range(5)]
    before = conn.statistics().bytes_sent
    with pytest.raises(FrameTooLarge, match=f"limit of a frame is {MAX_FRAME_SIZE:,}") as caught:
        await conn.append("s", events)
    assert caught.value.size == 70_000_000
    assert caught.value.limit == MAX_FRAME_SIZE
    await conn.ping()
    assert conn.statistics().bytes_sent - before < 100


@pytest.mark.long
async def test_the_largest_frame_there_is(conn):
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
    events = [
        schema.NewEvent(
            event_id=bytes(16),
            event_type="t",
            data_content_type=0,
            metadata_content_type=0,
            data=item,
            metadata=b"",
        )
        for item in data
    ]
    message = schema.WriteEvents(event_stream_id=stream, expected_version=-1, events=events, require_master=True)
    return 18 + len(b"\x05admin\x08changeit") + message.ByteSize()


async def test_the_largest_event_there_is(conn):
    """The limit counts data, metadata and twice the type: docs/protocol.md, 3.1."""
    largest = NewEvent("t", bytes(MAX_EVENT_SIZE - 2))
    await conn.append("s", largest)
    assert len((await conn.read_event("s", END)).data) == MAX_EVENT_SIZE - 2
