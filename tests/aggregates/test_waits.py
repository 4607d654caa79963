"""Each wait of a command ends, or the log says within a minute what it waits for."""

import logging
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial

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
    warnings_in,
    withdraw,
)
from tests.support.helpers import assert_nothing_left
from trio_extreme import (
    ConnectionClosed,
    ConnectionLost,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    Settings,
    TrioExtremeError,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.embedded import open_cluster

pytestmark = pytest.mark.slow

TIMEOUT = 5


@pytest.fixture
async def conn(node):
    # Few heartbeats, because some tests take hours.
    settings = node.settings.replace(operation_timeout=TIMEOUT, attempt_timeout=TIMEOUT, heartbeat_interval=3600)
    async with open_connection(settings, connect=node.connect) as opened:
        yield opened
        assert_nothing_left(opened)


async def outcomes_of(calls, *, gap=0.0):
    """Start the calls one after another. Return the result or error of each, and the seconds that each took."""
    outcomes, seconds = [None] * len(calls), [None] * len(calls)

    async def run(index, call):
        began = trio.current_time()
        try:
            outcomes[index] = await call()
        except (TrioExtremeError, Overdrawn) as error:
            outcomes[index] = error
        seconds[index] = trio.current_time() - began

    async with trio.open_nursery() as nursery:
        for index, call in enumerate(calls):
            nursery.start_soon(run, index, call)
            await trio.sleep(gap or 0.001)
    return outcomes, seconds


def slow(seconds):
    async def function(_):
        await trio.sleep(seconds)
        return [Deposited(1)]

    return function


# --- a function that hangs


async def test_a_function_that_hangs_is_logged_at_a_falling_rate_and_may_still_end(accounts, caplog):
    # The first call does not set the time at which a later one is looked at.
    await accounts.decide("a", deposit(1))
    await trio.sleep(25)
    await outcomes_of([partial(accounts.decide, "a", slow(500)), partial(accounts.load, "a")])
    assert warnings_in(caplog) == [
        f"a command has held the lock on stream 'a' for {seconds} s, and waits for the function that was given to "
        "decide; calls that wait behind it: 1"
        for seconds in (60, 120, 240, 480)
    ]
    assert {record.levelno for record in caplog.records} == {logging.WARNING}
    assert await accounts.load("a") == (Account([1, 1]), 1)


async def test_a_hang_is_logged_beside_an_older_one_and_after_a_quiet_time(accounts, caplog):
    await accounts.load("a")
    await trio.sleep(200)
    await outcomes_of([partial(accounts.decide, "a", slow(220)), partial(accounts.decide, "b", slow(61))], gap=130)
    assert [warning.split(",")[0][-13:] for warning in warnings_in(caplog)] == [
        " 'a' for 60 s",
        "'a' for 120 s",
        " 'b' for 60 s",
    ]


async def test_the_warning_has_no_context_of_another_request(accounts, caplog):
    request, seen = ContextVar("request", default=None), []
    caplog.handler.addFilter(note := lambda _: seen.append(request.get()))
    try:
        request.set("first")
        await accounts.decide("a", slow(61))
    finally:
        caplog.handler.removeFilter(note)
    assert seen == [None]


async def test_a_queue_behind_a_healthy_server_takes_as_long_as_it_needs_and_logs_nothing(conn, accounts, caplog):
    _, seconds = await outcomes_of([partial(accounts.decide, "a", slow(50))] * 5)
    assert seconds[-1] == pytest.approx(250, abs=1)
    assert (await changes_in(conn), caplog.records) == ([1] * 5, [])


async def test_all_commands_share_one_task_that_ends_by_itself(accounts):
    def watching(task):
        children = [child for nursery in task.child_nurseries for child in nursery.child_tasks]
        return ("aggregates" in task.name and "tests" not in task.name) + sum(map(watching, children))

    for stream in "abc":
        await accounts.decide(stream, deposit(1))
    assert watching(trio.lowlevel.current_root_task()) == 1
    await trio.sleep(61)
    assert watching(trio.lowlevel.current_root_task()) == 0


async def test_a_command_on_a_closed_connection_raises(node):
    async with open_connection(node.settings, connect=node.connect) as closed:
        accounts = accounts_on(closed)
    with pytest.raises(ConnectionClosed):
        await accounts.decide("a", deposit(1))


# --- a server that is away


@pytest.mark.parametrize("gap", [0, 0.7])
@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_timeouts_do_not_add_up(node, conn, accounts, fault, gap):
    with getattr(node.faults, fault)():
        calls = [partial(accounts.decide, "a", deposit(1)), partial(accounts.load, "a")] * 6
        errors, seconds = await outcomes_of(calls, gap=gap)
    assert all(isinstance(error, OperationTimedOut) for error in errors), errors
    assert seconds == pytest.approx([TIMEOUT] * 12, abs=0.6)
    assert "no answer within 5 s (operation_timeout)" in str(errors[-1])
    assert f"an earlier call for stream 'a' has failed: {errors[0]}" in str(errors[-1])


async def test_a_call_that_has_time_left_succeeds_when_the_server_is_back(node, conn, accounts):
    node.faults.not_ready(6.5)
    outcomes, _ = await outcomes_of(
        [partial(accounts.decide, "a", each) for each in [deposit(1)] * 2 + [slow(20)] * 3], gap=1
    )
    assert [isinstance(outcome, Exception) for outcome in outcomes] == [True, True, False, False, False]
    assert await changes_in(conn) == [1] * 3


async def test_the_time_behind_a_healthy_server_does_not_count(node, conn, accounts):
    async def then_away(_):
        await trio.sleep(30)
        node.faults.not_ready(TIMEOUT - 1)
        # As a call of the function's own can, when the server goes.
        raise ConnectionLost("the connection broke twice")

    outcomes, _ = await outcomes_of([partial(accounts.decide, "a", each) for each in (then_away, deposit(1))])
    assert outcomes[1].state == Account([1])


@pytest.mark.parametrize("first", ["append", "refusal", "load", "command"])
async def test_a_server_that_goes_during_a_function_costs_one_timeout_too(node, conn, accounts, first):
    async def loses_the_server(account):
        if first == "append":
            # Its request is under way, so it is left in doubt.
            node.faults.pause()
        else:
            node.faults.kill()
        if first == "load":
            await accounts.load("b")
        elif first == "command":
            await accounts.decide("b", deposit(1))
        return (withdraw(1) if first == "refusal" else deposit(1))(account)

    errors, seconds = await outcomes_of(
        [partial(accounts.decide, "a", each) for each in (loses_the_server, *[deposit(1)] * 3)]
    )
    assert isinstance(errors[0], OutcomeUnknown if first == "append" else OperationTimedOut | OutcomeUnknown)
    assert [type(error) for error in errors[1:]] == [OperationTimedOut] * 3
    assert seconds == pytest.approx([TIMEOUT] * 4, abs=0.6)
    node.faults.clear()


async def test_a_function_that_times_out_elsewhere_fails_no_other_command(accounts):
    async def asks_another_server(_):
        await trio.sleep(30)
        raise OperationTimedOut("no answer")

    outcomes, _ = await outcomes_of([partial(accounts.decide, "a", each) for each in (asks_another_server, deposit(1))])
    assert (str(outcomes[0]), outcomes[1].state) == ("no answer", Account([1]))


@pytest.mark.parametrize("version", ["26.1"])
async def test_if_only_appends_get_no_answer_commands_fail_in_time_and_loads_succeed(node, accounts):
    # Over gRPC, such a node still answers reads.
    node.faults.not_ready()
    calls = [partial(accounts.decide, "a", deposit(1)), partial(accounts.load, "a")] * 4
    outcomes, seconds = await outcomes_of(calls, gap=0.5)
    assert [type(each) for each in outcomes] == [NotReady, tuple, *[OperationTimedOut, tuple] * 3]
    assert seconds[::2] == pytest.approx([TIMEOUT] * 4, abs=0.3)


async def test_an_append_in_doubt_is_sent_again_only_while_there_is_time(conn, accounts, monkeypatch):
    async def append(*_, **__):
        await trio.sleep(TIMEOUT - 1)
        raise OutcomeUnknown("the connection broke twice")

    monkeypatch.setattr(conn, "append", append)
    (error,), seconds = await outcomes_of([partial(accounts.decide, "a", deposit(1))])
    assert (type(error), seconds) == (OutcomeUnknown, pytest.approx([TIMEOUT], abs=0.1))


async def test_an_append_in_doubt_stays_so_until_the_stream_was_read(node, conn, accounts, monkeypatch):
    errors = [OutcomeUnknown("no answer"), WrongExpectedVersion("a", -1, 0)]

    async def append(*_, **__):
        node.faults.kill()
        raise errors.pop(0)

    monkeypatch.setattr(conn, "append", append)
    with pytest.raises(OutcomeUnknown):
        await accounts.decide("a", deposit(1))


# --- a follower that lags


@asynccontextmanager
async def on_a_follower(version, lag, **changes):
    async with open_cluster(port=None, version=version) as cluster:
        for node in cluster.nodes:
            cluster.lag(node, lag)
        nodes = [node.settings.web_endpoint for node in cluster.nodes]
        grpc = cluster.master.settings.grpc
        settings = Settings(nodes=nodes, mode="read", grpc=grpc, username="admin", password="changeit", **changes)
        async with open_connection(settings, connect=cluster.connect) as conn:
            yield cluster, conn


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "26.1"])
@pytest.mark.parametrize("function", [withdraw(1), withdraw(5), deposit()], ids=["events", "refusal", "nothing"])
async def test_a_command_waits_for_a_follower_that_lags(version, options, function, autojump_clock):
    seen = []

    def watched(account):
        seen.append(account.balance)
        return function(account)

    async with on_a_follower(version, 8) as (_, conn):
        accounts = accounts_on(conn, **options)
        await accounts.decide("a", deposit(2))
        (outcome,), seconds = await outcomes_of([partial(accounts.decide, "a", watched)])
    assert not isinstance(outcome, TrioExtremeError)
    assert (seen, seconds) == ([0, 2], pytest.approx([8], abs=0.6))


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "26.1"])
async def test_a_lag_of_more_than_the_timeout_is_named_for_the_whole_queue(version, autojump_clock):
    async with on_a_follower(version, 100, operation_timeout=2, attempt_timeout=2) as (cluster, conn):
        accounts = accounts_on(conn)
        await accounts.decide("a", deposit(2))
        errors, seconds = await outcomes_of([partial(accounts.decide, "a", deposit(1))] * 4)
        assert len(list(cluster.master.store.records("a"))) == 1
    leader = "has more" if version == "3.9.4" else "is at number 0"
    named = (
        "lags behind the leader: after 2 s (operation_timeout) it shows no events of stream 'a', "
        f"but the leader {leader}"
    )
    assert all(isinstance(error, OperationTimedOut) and named in str(error) for error in errors), errors
    assert seconds == pytest.approx([2] * 4, abs=0.3)


async def test_a_long_wait_for_a_follower_is_logged(version, autojump_clock, caplog):
    async with on_a_follower(version, 62, operation_timeout=100) as (_, conn):
        accounts = accounts_on(conn)
        await accounts.decide("a", deposit(1))
        assert (await accounts.decide("a", deposit(2))).state == Account([1, 2])
    (warning,) = warnings_in(caplog)
    assert "stream 'a' for 60 s, and waits for a node that lags behind the leader" in warning


async def test_the_waits_of_one_command_for_a_follower_share_one_timeout(version, autojump_clock):
    async with on_a_follower(version, 1.5, operation_timeout=2, attempt_timeout=2) as (_, conn):

        async def disturbed(_):
            await conn.append("a", TYPES.encode(Deposited(1)))
            return []

        with pytest.raises(OperationTimedOut, match="lags behind the leader"), trio.fail_after(3):
            await accounts_on(conn).decide("a", disturbed)


async def test_no_command_waits_for_events_that_an_election_has_dropped(conn, accounts, monkeypatch):
    append, refusals = conn.append, [WrongExpectedVersion("a", 0, 1)]

    async def refused_once(*args, **options):
        if refusals:
            raise refusals.pop()
        return await append(*args, **options)

    await accounts.decide("a", deposit(1))
    monkeypatch.setattr(conn, "append", refused_once)
    with trio.fail_after(1):
        assert (await accounts.decide("a", deposit(2))).state == Account([1, 2])
