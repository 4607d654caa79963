"""The client with every server version that the node imitates, including their differences.

The tests in tests/behaviours say more about each method. By default they run on one version only.
"""

from contextlib import asynccontextmanager, nullcontext, suppress

import pytest
import trio

from tests.behaviours.consuming import next_item, take, take_items
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.service_user import ADMIN
from trio_extreme import (
    ANY,
    END,
    NO_STREAM,
    START,
    STREAM_EXISTS,
    AccessDenied,
    Acl,
    CaughtUp,
    Checkpoint,
    ConsumerStrategy,
    Credentials,
    Filter,
    GroupExists,
    GroupNotFound,
    NakAction,
    NewEvent,
    NotAuthenticated,
    OutcomeUnknown,
    PersistentSettings,
    Reconnected,
    ScavengeStatus,
    StreamDeleted,
    StreamMetadata,
    StreamNotFound,
    Unsupported,
    WriteResult,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.embedded import VERSIONS, User

JANE, OPS = Credentials("jane", "pony"), Credentials("ops", "changeit")
TOKEN = "header.payload.signature"

pytestmark = pytest.mark.parametrize("version", VERSIONS)


@pytest.fixture
async def node(version, autojump_clock, open_test_node):
    tokens = {TOKEN: JANE.login} if VERSIONS[version].takes_tokens else None
    async with open_test_node(
        port=None, version=version, users={JANE.login: User(JANE.password)}, tokens=tokens
    ) as opened:
        yield opened


@pytest.fixture
def is_since(version):
    return lambda other: list(VERSIONS).index(version) >= list(VERSIONS).index(other)


@asynccontextmanager
async def connected(node, **changes):
    async with open_connection(node.settings.replace(**changes), connect=node.connect) as conn:
        yield conn
        assert_nothing_left(conn)


async def test_appends_are_idempotent(conn, is_since):
    first, second = new_events(2), new_events(1)
    written = await conn.append("people", first, expected=NO_STREAM)
    assert (written.first, written.last) == (0, 1)
    assert written.position is not None
    for expected in (NO_STREAM, ANY, STREAM_EXISTS):
        again = await conn.append("people", first, expected=expected)
        # Servers up to 5.0 do not return the position of a repeated write.
        assert again == WriteResult(0, 1, written.position if is_since("20.10") else None)
    assert (await conn.append("people", second, expected=1)).last == 2
    nothing = await conn.append("people", [])
    assert (nothing.first, nothing.last) == (3, 2)


async def test_wrong_expected_version_has_the_actual_one(conn, is_since):
    await conn.append("one", new_events(1))
    await conn.append("three", new_events(3))
    for stream, expected, actual in (("one", 5, 0), ("three", 0, 2), ("none", 0, -1), ("none", STREAM_EXISTS, -1)):
        with pytest.raises(WrongExpectedVersion) as caught:
            await conn.append(stream, new_events(1), expected=expected)
        assert (caught.value.expected, caught.value.actual) == (expected, actual if is_since("4.1.1") else None)


def denied_unless(allowed):
    return nullcontext() if allowed else pytest.raises(AccessDenied)


async def numbers(reader):
    return [event.number async for event in reader]


async def test_reading_streams(conn):
    read = conn.read_stream
    await conn.append("people", new_events(5))
    for size in (1, 2, 5, 500):
        assert await numbers(read("people", page_size=size)) == [0, 1, 2, 3, 4]
        assert await numbers(read("people", backwards=True, page_size=size)) == [4, 3, 2, 1, 0]
    assert await numbers(read("people", start=3)) == [3, 4]
    assert await numbers(read("people", start=9)) == []
    assert await numbers(read("people", start=0, backwards=True)) == [0]
    assert await numbers(read("people", count=2)) == [0, 1]
    reader = read("people", count=1)
    assert await numbers(reader) == [0]
    assert reader.last_number == 4
    with pytest.raises(StreamNotFound) as caught:
        await numbers(read("nobody"))
    assert caught.value.last_number == -1
    assert await numbers(read("nobody", missing_ok=True)) == []


async def test_reading_the_log(conn):
    begin = await conn.head()
    for stream in ("people", "other", "people"):
        await conn.append(stream, new_events(2))
    await conn.delete_stream("other", expected=1, hard=True)
    expected = [("people", 0), ("people", 1), ("other", 0), ("other", 1), ("people", 2), ("people", 3)]
    for size in (1, 4, 100):
        events = [event async for event in conn.read_all(page_size=size)]
        assert [(event.stream, event.number) for event in events[:-1]] == expected
        assert (events[-1].stream, events[-1].type) == ("other", "$streamDeleted")
        assert sorted({event.position for event in events}) == [event.position for event in events]
        backwards = [event async for event in conn.read_all(backwards=True, page_size=size)]
        assert [event.position for event in backwards] == [event.position for event in events][::-1]
    assert await numbers(conn.read_all(start=events[4].position)) == [2, 3, events[-1].number]
    assert begin <= events[0].position < events[-1].position < await conn.head()


async def test_deleting_softly(conn, is_since):
    for expected in (ANY, NO_STREAM):
        # Older servers write the delete and newer ones do not. Readers see no difference.
        deleted = await conn.delete_stream("nobody", expected=expected)
        assert (deleted.position is None) is is_since("22.10")
        assert await conn.last_number("nobody") is None
    assert (await conn.append("nobody", new_events(1), expected=NO_STREAM)).last == 0
    await conn.append("people", new_events(3))
    for expected in (0, 7, NO_STREAM):
        with pytest.raises(WrongExpectedVersion) as caught:
            await conn.delete_stream("people", expected=expected)
        assert caught.value.actual == (2 if is_since("20.10") else None)
    assert (await conn.delete_stream("people", expected=2)).position is not None
    await conn.delete_stream("people", expected=ANY)
    with pytest.raises(StreamNotFound) as missing:
        await numbers(conn.read_stream("people"))
    assert missing.value.last_number == 2
    with pytest.raises(StreamDeleted):
        await conn.append("people", new_events(1), expected=STREAM_EXISTS)
    assert (await conn.append("people", new_events(2), expected=NO_STREAM)).first == 3
    assert await numbers(conn.read_stream("people")) == [3, 4]


async def take_one(subscription):
    async with subscription as events:
        await next_item(events)


@pytest.mark.service_user
async def test_a_catch_up_subscription_survives_a_restart(node, conn):
    await conn.append("people", new_events(3))
    async with conn.subscribe("people", page_size=2) as events, conn.subscribe("people", start=END) as late:
        assert await take_items(events, 4) == [0, 1, 2, CaughtUp()]
        assert await take_items(late, 1) == [CaughtUp()]
        await conn.append("people", new_events(2))
        assert await take(events, 2) == await take(late, 2) == [3, 4]
        node.faults.restart()
        assert await take_items(events, 2) == [Reconnected(gap_possible=False), CaughtUp()]
        await conn.append("people", new_events(1))
        assert await take(events, 1) == await take(late, 1) == [5]
    async with conn.subscribe("people", after=0) as events:
        assert await take(events, 5) == [1, 2, 3, 4, 5]


async def test_filtering_the_log(node, conn):
    """The client filters if the server cannot, also across transactions and reconnects."""
    wanted = Filter.by_stream("people")
    await conn.append("other", new_events(3))
    async with conn.transaction("people", expected=NO_STREAM) as transaction:
        await transaction.write(new_events(3))
    await conn.append("other", new_events(3))
    for size in (1, 2, 100):
        assert await numbers(conn.read_all(filter=wanted, page_size=size)) == [0, 1, 2]
        assert await numbers(conn.read_all(filter=wanted, page_size=size, backwards=True)) == [2, 1, 0]
    assert await numbers(conn.read_all(filter=wanted, count=2)) == [0, 1]
    async with conn.subscribe_all(filter=wanted, page_size=2) as events:
        *stored, checkpoint, _ = await take_items(events, 5)
        assert stored == [0, 1, 2]
        await conn.append("people", new_events(1))
        assert (await next_item(events)).number == 3
        node.faults.kill_connections()
        await conn.append("other", new_events(1))
        await conn.append("people", new_events(1))
        assert (await next_item(events)).number == 4
    assert isinstance(checkpoint, Checkpoint)
    async with conn.subscribe_all(filter=wanted, after=checkpoint.position) as events:
        assert await take(events, 2) == [3, 4]


@pytest.mark.service_user
async def test_live_subscriptions_survive_a_restart(node, conn):
    await conn.append("people", new_events(1))
    async with conn.subscribe_live("people") as events, conn.subscribe_all_live() as log:
        await conn.append("people", [NewEvent("empty"), *new_events(1)])
        assert await take(events, 2) == await take(log, 2) == [1, 2]
        await conn.append("other", new_events(1))
        assert (await next_item(log)).stream == "other"
        node.faults.restart(graceful=True)
        assert await take_items(events, 1) == await take_items(log, 1) == [Reconnected(gap_possible=False)]
        await conn.append("people", new_events(1))
        assert await take(events, 1) == await take(log, 1) == [3]


async def test_metadata_sets_limits_and_rights(conn, is_since):
    await conn.append("people", new_events(3))
    for stream in ("people", "nobody", "$system"):
        assert (await conn.get_metadata(stream)).version == NO_STREAM
    written = await conn.set_metadata("people", StreamMetadata(max_count=1, custom={"mine": 0}), expected=NO_STREAM)
    assert written.last == 0
    assert await numbers(conn.read_stream("people")) == [2]
    metadata = await conn.get_metadata("people")
    assert (metadata.max_count, metadata.custom, metadata.version) == (1, {"mine": 0}, 0)
    metadata = await conn.update_metadata("people", max_count=None, acl=Acl(read="jane"))
    assert (metadata.max_count, metadata.version) == (None, 1)
    assert await numbers(conn.read_stream("people", credentials=JANE)) == [0, 1, 2]
    with pytest.raises(AccessDenied):
        await numbers(conn.read_stream("people", credentials=OPS))
    with pytest.raises(WrongExpectedVersion) as caught:
        await conn.set_metadata("people", StreamMetadata(), expected=0)
    assert caught.value.actual == (1 if is_since("4.1.1") else None)
    await conn.delete_stream("people", expected=ANY)
    assert (await conn.get_metadata("people")).custom == {}
    await conn.delete_stream("people", expected=ANY, hard=True)
    with pytest.raises(StreamDeleted):
        await conn.get_metadata("people")


async def test_links_to_a_forbidden_stream(conn, is_since):
    """Servers up to 5.0 refuse the page. Later ones do not check the targets of links."""
    await conn.append("$secret", new_events(1))
    await conn.append("links", NewEvent("$>", b"0@$secret"))
    with denied_unless(is_since("20.10")):
        assert (await conn.read_event("links", 0, credentials=JANE)).data == b"0"
    with denied_unless(is_since("20.10")):
        assert await numbers(conn.read_stream("links", credentials=JANE)) == [0]


async def test_anonymous_users_have_access_before_23_10(node, is_since):
    async with connected(node, username="", password="") as conn:
        await conn.ping()
        with denied_unless(not is_since("23.10")):
            await conn.append("people", new_events(1))
        with denied_unless(not is_since("23.10")):
            assert await numbers(conn.read_stream("people")) == [0]
        with pytest.raises(AccessDenied):
            await numbers(conn.read_all())


async def test_token_authentication(node, conn, is_since):
    if not is_since("20.10"):
        return
    await conn.append("people", new_events(1), credentials=Credentials(token=TOKEN))
    with pytest.raises(AccessDenied):
        await numbers(conn.read_all(credentials=Credentials(token=TOKEN)))
    async with connected(node, username="", password="", token=TOKEN) as other:
        assert await numbers(other.read_stream("people")) == [0]
    with pytest.raises(NotAuthenticated):
        async with connected(node, username="", password="", token="nobody's"):
            pytest.fail("it was let in")


async def test_transactions_are_invisible_until_committed(node, conn):
    async with conn.transaction("people", expected=NO_STREAM) as tx:
        await tx.write(new_events(2))
        node.faults.restart()
        assert await conn.last_number("people") is None
        await tx.write(new_events(1, 2))
        assert await conn.last_number("people") is None
    assert (tx.result.first, tx.result.last) == (0, 2)
    events = [event async for event in conn.read_all()]
    assert [(event.stream, event.number, event.data) for event in events] == [
        ("people", number, b"%d" % number) for number in range(3)
    ]
    assert {event.position.commit for event in events} == {tx.result.position.commit}
    assert all(event.position < tx.result.position for event in events)
    with suppress(InterruptedError):
        async with conn.transaction("people", expected=2) as tx:
            await tx.write(new_events(1))
            raise InterruptedError
    assert await conn.last_number("people") == 2
    async with connected(node) as other, other.continue_transaction(tx.id) as again:
        await again.write(new_events(1))
    assert (again.result.first, again.result.last) == (3, 4)


async def add_and_commit(transaction):
    async with transaction as tx:
        await tx.write(new_events(1))


async def test_transactions_that_are_refused(conn):
    with pytest.raises(WrongExpectedVersion) as wrong:
        async with conn.transaction("people", expected=7):
            pass
    assert (wrong.value.stream, wrong.value.expected, wrong.value.actual) == ("people", 7, None)
    await conn.delete_stream("gone", expected=ANY, hard=True)
    with pytest.raises(StreamDeleted):
        async with conn.transaction("gone", expected=ANY):
            pass
    await conn.set_metadata("people", StreamMetadata(acl=Acl(write="jane")))
    with pytest.raises(AccessDenied):
        async with conn.transaction("people", expected=ANY, credentials=OPS):
            pytest.fail("it was begun")
    tx = await conn.transaction("people", expected=ANY, credentials=JANE).__aenter__()
    with pytest.raises(AccessDenied):
        # Servers up to 5.0 acknowledge the write before they check rights, so there the commit raises.
        await add_and_commit(conn.continue_transaction(tx.id, credentials=OPS))
    with pytest.raises(AccessDenied):
        async with conn.continue_transaction(7):
            pass
    assert await conn.last_number("people") is None


async def test_scavenging(conn, is_since):
    await conn.append("people", new_events(9))
    await conn.set_metadata("people", StreamMetadata(max_count=2))
    # From 22.10 on, servers do not answer users without the right.
    with pytest.raises(OutcomeUnknown if is_since("22.10") else AccessDenied):
        await conn.scavenge(credentials=JANE)
    result = await conn.scavenge()
    await trio.sleep(5)
    if is_since("5.0"):
        assert result.status is ScavengeStatus.STARTED
        assert result.scavenge_id is not None
    else:
        assert result.status is ScavengeStatus.FINISHED
        assert result.space_saved > 0
    assert [event.number async for event in conn.read_all() if event.stream == "people"] == [7, 8]
    assert await numbers(conn.read_stream("people")) == [7, 8]
    assert (await conn.append("people", new_events(1), expected=8)).last == 9


GROUP = PersistentSettings(start_from=START, message_timeout=5.0, max_retry_count=2, checkpoint_min_count=1)


async def test_groups_are_created_updated_and_deleted(conn, is_since):
    await conn.create_persistent("people", "group", GROUP)
    with pytest.raises(GroupExists, match=r"Group 'group' already exists\."):
        await conn.create_persistent("people", "group", GROUP)
    assert not await conn.ensure_persistent("people", "group", GROUP, update=True)
    await conn.update_persistent("people", "group", GROUP.replace(max_retry_count=1))
    pinned = GROUP.replace(named_consumer_strategy=ConsumerStrategy.PINNED_BY_CORRELATION)
    with nullcontext() if is_since("20.10") else pytest.raises(Unsupported):
        await conn.create_persistent("people", "pinned", pinned)
    for credentials, may in ((JANE, False), (OPS, is_since("5.0"))):
        with denied_unless(may):
            await conn.ensure_persistent("people", f"of {credentials.login}", credentials=credentials)
    await conn.delete_persistent("people", "group")
    with pytest.raises(GroupNotFound, match=r"Group 'group' does not exist\."):
        await conn.delete_persistent("people", "group")
    with pytest.raises(GroupNotFound):
        await conn.update_persistent("people", "group", GROUP)


@pytest.mark.service_user
async def test_consumers_ack_retry_and_park(node, conn, version, is_since):
    await conn.create_persistent("people", "group", GROUP, credentials=ADMIN)
    await conn.append("people", new_events(4))
    # Servers report retry counts from 4.1.1 on, and leave out zeros from 22.6 on.
    first, second = (0 if version in ("4.1.1", "5.0", "20.10") else None, 1 if is_since("4.1.1") else None)
    async with conn.subscribe_persistent("people", "group", in_flight=1) as events:
        await events.ack(await next_item(events))
        event = await next_item(events)
        assert (event.number, event.retry_count) == (1, first)
        await events.nak(event, message="again")
        event = await next_item(events)
        assert (event.number, event.retry_count) == (1, second)
        await events.nak(event, action=NakAction.PARK)
        assert await take(events, 1) == [2]
        node.faults.restart()
        # No checkpoint was stored yet, so acked events come again.
        assert await take_items(events, 2) == [Reconnected(gap_possible=False), 0]
    parked = conn.read_stream("$persistentsubscription-people::group-parked", credentials=ADMIN)
    assert [event.number async for event in parked] == [1]


async def test_groups_that_change_under_their_consumers(conn, is_since):
    await conn.create_persistent("people", "group", GROUP)
    await conn.append("people", new_events(2))
    async with conn.subscribe_persistent("people", "group") as events:
        await events.ack(*[await next_item(events) for _ in range(2)])
        # Checkpoints by time are looked at each second.
        await trio.sleep(5)
        await conn.update_persistent("people", "group", GROUP)
        await conn.append("people", new_events(1))
        # With 3.9.4 a checkpoint is the first event that was not handled, or else the last one.
        handled = [] if is_since("4.1.1") else [1]
        assert await take_items(events, 2 + len(handled)) == [Reconnected(gap_possible=False), *handled, 2]
        await conn.delete_persistent("people", "group")
        with pytest.raises(GroupNotFound):
            await next_item(events)
    assert await conn.last_number("$persistentsubscription-people::group-checkpoint") is None


async def test_protocol_version_3_gets_32_bit_tombstones_before_22_10(node, is_since):
    async with connected(node, protocol_version=3) as conn:
        await conn.append("people", new_events(2), expected=NO_STREAM)
        assert await numbers(conn.read_stream("people")) == [0, 1]
        async with conn.subscribe("people") as events, conn.subscribe_all_live() as log:
            assert await take_items(events, 3) == [0, 1, CaughtUp()]
            await conn.append("people", new_events(1), expected=1)
            assert await take(events, 1) == await take(log, 1) == [2]
            async with conn.subscribe_live("people") as live:
                await conn.delete_stream("people", expected=2, hard=True)
                tombstone = await next_item(log)
                for subscription in (events, live):
                    with pytest.raises(StreamDeleted):
                        await next_item(subscription)
        for refused in (
            take_one(conn.subscribe("people")),
            conn.subscribe_live("people").__aenter__(),
            conn.last_number("people"),
        ):
            with pytest.raises(StreamDeleted):
                await refused
        assert (tombstone.type, tombstone.number) == ("$streamDeleted", 2**63 - 1 if is_since("22.10") else 2**31 - 1)
        assert (await numbers(conn.read_all()))[-1] == tombstone.number
