"""The state is that of the whole stream as it is now, with the cache too."""

from datetime import timedelta
from functools import partial
from uuid import UUID

import pytest
import trio

from tests.support.accounts import (
    TYPES,
    Account,
    Deposited,
    Overdrawn,
    accounts_on,
    changes_in,
    deposit,
    evolve,
    withdraw,
)
from tests.support.rights import store_default_acl
from trio_extreme import (
    NO_STREAM,
    Acl,
    DefaultAcl,
    HistoryIncomplete,
    StreamDeleted,
    StreamMetadata,
    open_connection,
)
from trio_extreme.embedded import User, open_node

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(version, autojump_clock):
    users = {"kate": User("changeit")}
    async with open_node(port=None, version=version, users=users, now=lambda: 1e9 + trio.current_time()) as opened:
        yield opened


async def delete(conn):
    await conn.delete_stream("a", expected=2)


async def recreate(conn):
    await delete(conn)
    await conn.append("a", TYPES.encode(Deposited(4)))


async def limit(conn, **limits):
    await conn.set_metadata("a", StreamMetadata(**limits))


async def expire(conn, seconds):
    await limit(conn, max_age=timedelta(seconds=seconds))


LOSSES = {
    "deleted": (delete, []),
    "recreated": (recreate, [4]),
    "truncated": (partial(limit, truncate_before=2), [3]),
    "all truncated": (partial(limit, truncate_before=3), []),
    "counted": (partial(limit, max_count=2), [2, 3]),
    "expired": (partial(expire, seconds=25), [2, 3]),
    "all expired": (partial(expire, seconds=5), []),
}


async def fill(accounts):
    for amount in (1, 2, 3):
        await accounts.decide("a", deposit(amount), id=str(amount))
        await trio.sleep(10)
    await accounts.load("a")


@pytest.mark.parametrize("loss", LOSSES)
async def test_a_stream_without_its_beginning_is_refused(node, conn, accounts, loss):
    await fill(accounts)
    await LOSSES[loss][0](conn)
    end = await conn.head()
    for call in (partial(accounts.decide, "a", deposit(9)), partial(accounts.load, "a")):
        with pytest.raises(HistoryIncomplete, match="stream 'a' has lost events"):
            await call()
    assert await conn.head() == end


@pytest.mark.parametrize("loss", LOSSES)
async def test_if_that_is_allowed_the_state_is_that_of_the_events_left(conn, options, loss):
    accounts, (lose, left) = accounts_on(conn, whole_history=False, **options), LOSSES[loss]
    await fill(accounts)
    await lose(conn)
    state, number = await accounts.load("a")
    assert (state.changes, number) == (left, 3 if loss == "recreated" else 2)
    with pytest.raises(Overdrawn):
        await accounts.decide("a", withdraw(6))
    # Its first event cannot be read, so it counts again.
    result = await accounts.decide("a", deposit(1), id="1", expected=number)
    assert (result.state.changes, result.first) == ([*left, 1], number + 1)
    assert (await accounts.load("a"))[0].changes == await changes_in(conn)


async def test_a_command_counts_once_while_any_of_its_events_is_left(conn, options):
    accounts = accounts_on(conn, whole_history=False, **options)
    await accounts.decide("a", deposit(1, 2), id="x")
    await limit(conn, truncate_before=1)
    assert (await accounts.decide("a", deposit(1, 2), id="x")).events == (Deposited(2),)
    await conn.update_metadata("a", truncate_before=None)
    assert await accounts.load("a") == (Account([1, 2]), 1)


async def test_limits_that_hide_nothing_yet_are_no_loss(conn, accounts):
    await limit(conn, max_count=3, max_age=timedelta(days=1))
    await fill(accounts)
    assert await accounts.load("a") == (Account([1, 2, 3]), 2)


async def test_a_hard_deleted_stream_raises(conn, accounts):
    await fill(accounts)
    await conn.delete_stream("a", expected=2, hard=True)
    with pytest.raises(StreamDeleted):
        await accounts.decide("a", deposit())


@pytest.mark.parametrize("may_write", [True, False])
async def test_a_soft_delete_is_noticed_with_few_rights(node, conn, may_write):
    await fill(accounts_on(conn))
    await delete(conn)
    if may_write:
        await store_default_acl(conn, DefaultAcl(user_streams=Acl(read_metadata=["$admins"])))
    settings = node.settings.replace(username="kate", read_only=not may_write)
    async with open_connection(settings, connect=node.connect) as limited:
        assert await accounts_on(limited).load("new") == (Account(), NO_STREAM)
        with pytest.raises(HistoryIncomplete):
            await accounts_on(limited).load("a")
        assert (await accounts_on(limited, whole_history=False).load("a"))[0] == Account()


@pytest.mark.parametrize("restored", [(), (1,), (1, 7, 3), (1, 2, 7), (1, 7, 7, 7), "by hand"], ids=str)
async def test_a_restore_leaves_nothing_of_the_lost_events_in_the_cache(version, autojump_clock, restored):
    # With a clock that stands still, only the ids differ. Ids that were chosen by hand do not, but then the times do.
    is_by_hand = restored == "by hand"
    async with (
        open_node(port=None, version=version, now=lambda: 1e9) as old,
        open_node(port=None, version=version, now=lambda: 1e9 + is_by_hand) as new,
    ):
        is_restored, restored = False, (1, 7, 3) if is_by_hand else restored
        for node, amounts in ((old, (1, 2, 3)), (new, restored)):
            async with open_connection(node.settings, connect=node.connect) as conn:
                for number, amount in enumerate(amounts, 1):
                    if is_by_hand:
                        await conn.append("a", TYPES.encode(Deposited(amount), id=UUID(int=number)))
                    else:
                        await accounts_on(conn).decide("a", deposit(amount), id=str(number))

        async def connect(host, port):
            return await (new if is_restored else old).connect(host, port)

        async with open_connection(old.settings, connect=connect) as conn:
            accounts = accounts_on(conn, cache_size=10)
            assert await accounts.load("a") == (Account([1, 2, 3]), 2)
            is_restored = True
            old.faults.kill()
            result = await accounts.decide("a", deposit(3), id="3")
            assert result.state.changes == await changes_in(conn) != [1, 2, 3]
            assert result.state.changes[: len(restored)] == list(restored)


async def test_nobody_but_evolve_can_change_the_state(accounts):
    def careless(account):
        account.changes.append(100)
        return [Deposited(1)]

    for count in (1, 2):
        for _ in range(2):
            result = await accounts.decide("a", careless, id=str(count))
            assert result.state == Account([1] * count)
            result.state.changes.clear()
            result.events[0].amount = 50
        (await accounts.load("a"))[0].changes.clear()
    assert await accounts.load("a") == (Account([1, 1]), 1)


async def test_an_evolve_that_fails_halfway_leaves_nothing_in_the_cache(conn):
    errors = []

    def flaky(account, event):
        evolve(account, event)
        if errors:
            raise errors.pop()
        return account

    accounts = accounts_on(conn, evolve=flaky, cache_size=10)
    await fill(accounts)
    await conn.append("a", TYPES.encode(Deposited(4)))
    errors.append(KeyError())
    with pytest.raises(KeyError):
        await accounts.load("a")
    assert await accounts.load("a") == (Account([1, 2, 3, 4]), 3)


class Counting:
    """An `evolve` that counts its calls."""

    def __init__(self):
        self.calls = 0

    def __call__(self, total, event):
        self.calls += 1
        return total + event.amount


async def test_with_the_cache_a_command_makes_the_same_requests_on_any_stream(conn):
    counting, costs = Counting(), []
    accounts = accounts_on(conn, initial=int, evolve=counting, cache_size=1000)
    for stream, length in (("short", 3), ("long", 600)):
        await conn.append(stream, [TYPES.encode(Deposited(1)) for _ in range(length)])
        await accounts.decide(stream, deposit(1), id="old")
        counting.calls, before = 0, conn.statistics()
        await accounts.decide(stream, deposit(1), id="new")
        assert (await accounts.decide(stream, deposit(1), id="old")).state == length + 2
        after = conn.statistics()
        costs.append((counting.calls, after.frames_sent - before.frames_sent))
        assert after.bytes_received - before.bytes_received < 3000
    assert costs[0] == costs[1]


async def test_the_cache_drops_the_streams_that_were_not_used_for_longest(conn):
    counting = Counting()
    accounts = accounts_on(conn, initial=int, evolve=counting, cache_size=2 * (2 + 7))
    for stream, length in {"a": 2, "b": 2, "c": 2, "huge": 19}.items():
        await conn.append(stream, [TYPES.encode(Deposited(1)) for _ in range(length)])
    read = []
    for stream in ("a", "b", "a", "huge", "huge", "new", "c", "a", "b"):
        counting.calls = 0
        await accounts.load(stream)
        read.append(counting.calls)
    assert read == [2, 2, 0, 19, 19, 0, 2, 0, 2]


async def truncate_at_once(conn):
    """With NO_STREAM, it is one request, like a delete."""
    await conn.set_metadata("a", StreamMetadata(truncate_before=2), expected=NO_STREAM)


@pytest.mark.parametrize("lose", [truncate_at_once, delete], ids=["truncated", "deleted"])
async def test_events_that_go_between_two_pages_are_noticed(node, conn, lose):
    await fill(accounts_on(conn))
    node.faults.delay(1)

    async def lose_soon():
        await trio.sleep(0.5)
        await lose(conn)

    settings = node.settings.replace(page_size=1)
    async with open_connection(settings, connect=node.connect) as slow, trio.open_nursery() as nursery:
        nursery.start_soon(lose_soon)
        with pytest.raises(HistoryIncomplete):
            await accounts_on(slow).load("a")


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_stream_that_is_created_during_the_read_has_lost_nothing(conn, monkeypatch):
    await limit(conn, max_age=timedelta(days=1))
    get_metadata = conn.get_metadata

    async def overtaken(stream):
        await conn.append(stream, TYPES.encode(Deposited(1)))
        return await get_metadata(stream)

    monkeypatch.setattr(conn, "get_metadata", overtaken)
    assert await accounts_on(conn).load("a") == (Account([1]), 0)
