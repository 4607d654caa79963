"""A function may load any stream and send other commands. Where that could never end, it gets an error or a warning."""

from functools import partial

import pytest
import trio

from tests.support.accounts import Account, Deposited, Withdrawn, accounts_on, changes_in, deposit, warnings_in
from tests.support.server import unique

pytestmark = pytest.mark.slow


@pytest.fixture
async def accounts(accounts, nursery, autojump_clock):
    """The same, with a deadline for the test."""

    async def fail():
        await trio.sleep(300)
        raise TimeoutError("the test hangs")

    nursery.start_soon(fail)
    return accounts


async def in_child_task(function, *args):
    results = []

    async def run():
        results.append(await function(*args))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
    return results[0]


async def directly(function, *args):
    return await function(*args)


@pytest.mark.parametrize("call", [directly, in_child_task, partial(in_child_task, in_child_task)])
@pytest.mark.server
async def test_two_transfers_that_load_each_other_both_end(conn, accounts, call, caplog):
    seen = []

    async def transfer(target, _):
        await trio.sleep(1)
        seen.append(await call(accounts.load, target))
        await trio.sleep(1)
        return [Withdrawn(10)]

    for name in "ab":
        await accounts.decide(unique(name), deposit(100))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(accounts.decide, unique("a"), partial(transfer, unique("b")))
        nursery.start_soon(accounts.decide, unique("b"), partial(transfer, unique("a")))
    assert seen == [(Account([100]), 0)] * 2
    assert [await accounts.load(unique(name)) for name in "ab"] == [(Account([100, -10]), 1)] * 2
    assert not warnings_in(caplog)


@pytest.mark.parametrize("call", [directly, in_child_task])
@pytest.mark.server
async def test_a_function_may_load_its_own_stream(accounts, call):
    async def double(_):
        state, _ = await call(accounts.load, unique("a"))
        return [Deposited(state.balance)]

    await accounts.decide(unique("a"), deposit(3))
    assert (await accounts.decide(unique("a"), double)).state == Account([3, 3])


@pytest.mark.server
async def test_any_other_load_waits_for_earlier_commands(accounts):
    async def slow(_):
        await trio.sleep(5)
        return [Deposited(2)]

    # This task has run a function, which must have left no mark.
    await accounts.decide(unique("a"), deposit(1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(accounts.decide, unique("a"), slow)
        await trio.sleep(1)
        assert await accounts.load(unique("a")) == (Account([1, 2]), 1)


@pytest.mark.parametrize("streams", ["ab", "abc"])
@pytest.mark.parametrize("is_shared", [True, False], ids=["one Aggregates", "several"])
async def test_only_the_command_that_closes_a_cycle_raises(conn, accounts, streams, is_shared):
    kinds = {stream: accounts if is_shared else accounts_on(conn) for stream in streams}
    errors = []

    async def send(index):
        source, target = streams[index], streams[(index + 1) % len(streams)]

        async def transfer(_):
            await trio.sleep(index + 1)
            await kinds[target].decide(target, deposit(1))
            return [Withdrawn(1)]

        try:
            await kinds[source].decide(source, transfer)
        except RuntimeError as error:
            errors.append(str(error))

    async with trio.open_nursery() as nursery:
        for index in range(len(streams)):
            nursery.start_soon(send, index)
    (error,) = errors
    assert "stream 'a' cannot wait for itself" in error
    assert " -> ".join(map(repr, streams + "a")) in error
    assert (await changes_in(conn, "a"), await changes_in(conn, streams[-1])) == ([-1], [1])


@pytest.mark.server
async def test_a_cycle_through_several_functions_of_one_task_raises(accounts):
    with pytest.raises(RuntimeError, match=" -> ".join(repr(unique(name)) for name in "aba")):
        await accounts.decide(
            unique("a"), lambda _: accounts.decide(unique("b"), lambda _: accounts.decide(unique("a"), deposit(1)))
        )


async def test_a_command_in_a_function_waits_its_turn_if_that_can_come(conn, accounts):
    async def pay(target, seconds, _):
        await trio.sleep(seconds)
        await accounts.decide(target, deposit(1))
        await trio.sleep(10)
        return [Withdrawn(1)]

    # The command of b for a has ended by the time that a sends one for b.
    async with trio.open_nursery() as nursery:
        nursery.start_soon(accounts.decide, "b", partial(pay, "a", 0))
        await trio.sleep(1)
        nursery.start_soon(accounts.decide, "a", partial(pay, "b", 1))
        nursery.start_soon(accounts.decide, "c", partial(pay, "a", 2))
    assert [await changes_in(conn, stream) for stream in "abc"] == [[1, -1, 1], [-1, 1], [-1]]


@pytest.mark.server
async def test_a_task_that_the_function_does_not_wait_for_may_send_a_command_for_its_stream(conn, accounts, caplog):
    async def starts_another(_):
        nursery.start_soon(accounts.decide, unique("a"), deposit(2))
        await trio.sleep(1)
        return [Deposited(1)]

    async with trio.open_nursery() as nursery:
        await accounts.decide(unique("a"), starts_another)
    assert (await changes_in(conn), warnings_in(caplog)) == ([1, 2], [])


async def test_a_cycle_through_another_task_is_logged_after_a_minute(accounts, caplog):
    began, logs = trio.current_time(), []

    async def watch():
        for seconds in (59, 61):
            await trio.sleep_until(began + seconds)
            logs.append(warnings_in(caplog))
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await accounts.decide("a", lambda _: in_child_task(accounts.decide, "a", deposit(1)))
    expected = (
        "a command has held the lock on stream 'a' for 60 s, and waits for the function that was given to decide, "
        "whose own commands wait for the lock on 'a'; calls that wait behind it: 1"
    )
    assert logs == [[], [expected]]
    assert (await accounts.decide("a", deposit(1))).number == 0
