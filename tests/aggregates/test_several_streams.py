"""`decide_with` keeps the promises of `decide` for several streams, all or nothing."""

import json
import sys
from contextlib import suppress
from functools import partial

import pytest
import trio
import trio.testing

from tests.support.accounts import (
    TYPES,
    Account,
    Deposited,
    Overdrawn,
    Withdrawn,
    accounts_on,
    cause,
    changes_in,
    deposit,
    warnings_in,
    withdraw,
)
from tests.support.no_answer import NO_ANSWER
from trio_extreme import (
    ANY,
    NO_STREAM,
    HistoryIncomplete,
    InvalidArgument,
    OperationTimedOut,
    StreamDeleted,
    TooManyConflicts,
    Unsupported,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.grpc.calls import prefixed
from trio_extreme.grpc.messages import streams_v2
from trio_extreme.messages import Command

pytestmark = pytest.mark.versions("26.1")


def never(*_):
    pytest.fail("the function was called")


def transfer(amount):
    return lambda source, _: (withdraw(amount)(source), [Deposited(amount)])


def pay(accounts, source, target, function, **options):
    return accounts.decide_with(source, [(accounts, target)], function, **options)


async def test_each_stream_gets_its_events_its_result_and_the_metadata_of_its_kind(conn, accounts):
    totals = accounts_on(conn, initial=int, evolve=lambda total, e: total + e.amount, metadata=lambda: {"by": "ana"})
    await accounts.decide("a", deposit(10))
    others = [(totals, "b"), (totals, "c")]
    a, b, c = await accounts.decide_with(
        "a",
        others,
        lambda a, b, c: ([Withdrawn(3)], [Deposited(1), Deposited(2)], []),
        cause=cause(),
        purpose="fee",
        expected=0,
    )
    assert (a.state, a.events, a.first, a.number, a.is_repeat) == (Account([10, -3]), (Withdrawn(3),), 1, 1, False)
    assert (b.state, b.first, b.last, b.position) == (3, 0, 1, a.position)
    assert (c.state, c.events, c.number, c.position) == (0, (), NO_STREAM, None)
    assert (await changes_in(conn), await changes_in(conn, "b")) == ([10, -3], [1, 2])
    stored = [json.loads((await conn.read_event(stream, 1)).metadata) for stream in "ab"]
    assert [(each["$causationId"], each.get("by")) for each in stored] == [
        (str(cause().id), by) for by in (None, "ana")
    ]
    with pytest.raises(WrongExpectedVersion):
        await pay(accounts, "a", "b", never, expected=0)


def test_the_correlation_id_of_an_atomic_append_is_sent_before_nested_objects():
    record = streams_v2.AppendRecord()
    for key in ("$correlationId", *(f"user{number}" for number in range(200))):
        record.properties[key].struct_value.SetInParent()
    assert prefixed(record).index(b"$correlationId") < prefixed(record).index(b"user")


def refuse(*_):
    raise Overdrawn


@pytest.mark.parametrize("changed", "ab")
@pytest.mark.parametrize(
    "function",
    [transfer(1), lambda *_: ([Deposited(1)], []), lambda *_: ([], []), refuse],
    ids=["both", "one", "none", "refusal"],
)
async def test_every_kind_of_decision_is_made_again_if_any_stream_has_changed(conn, accounts, function, changed):
    await accounts.decide("a", deposit(10))
    seen = []

    async def disturbed(a, b):
        seen.append(a.balance + b.balance)
        if len(seen) == 1:
            await conn.append(changed, TYPES.encode(Deposited(5)))
        return function(a, b)

    with suppress(Overdrawn):
        results = await pay(accounts, "a", "b", disturbed)
        assert [each.state.changes for each in results] == [await changes_in(conn, stream) for stream in "ab"]
    assert seen == [10, 15]


@pytest.mark.slow
async def test_conflicts_end_and_name_the_stream(conn):
    async def disturbed(*_):
        await conn.append("b", TYPES.encode(Deposited(1)))
        return [Deposited(1)], []

    with pytest.raises(TooManyConflicts, match="stream 'b' changed"):
        await pay(accounts_on(conn), "a", "b", disturbed)
    assert await changes_in(conn) == []


@pytest.mark.parametrize("first", [([Deposited(1)], []), ([], [Deposited(1)]), ([Deposited(1)], [Deposited(2)])])
async def test_a_repeat_is_recognised_in_any_stream_also_if_it_overtakes(conn, accounts, first):
    async def overtaken(*_):
        await pay(accounts_on(conn), "a", "b", lambda *_: first, id="x")
        return first[::-1]

    for function in (overtaken, never):
        results = await pay(accounts, "a", "b", function, id="x")
        assert [(each.is_repeat, list(each.events)) for each in results] == [(True, events) for events in first]
        assert [each.state.changes for each in results] == [await changes_in(conn, stream) for stream in "ab"]


async def test_a_repeat_that_is_stored_between_the_two_reads_is_returned_whole(conn, accounts, monkeypatch):
    await accounts.decide("a", deposit(5))
    read_stream = conn.read_stream

    class Late:
        """A reader that lets another replica store the command first."""

        def __init__(self, reader):
            self._reader = reader

        async def __aenter__(self):
            monkeypatch.undo()
            await pay(accounts_on(conn), "a", "b", transfer(2), id="x")
            return await self._reader.__aenter__()

        async def __aexit__(self, *error):
            await self._reader.__aexit__(*error)  # noqa: ASYNC102 - the reader shields itself

    def read(stream, **options):
        return Late(read_stream(stream, **options)) if stream == "b" else read_stream(stream, **options)

    monkeypatch.setattr(conn, "read_stream", read)
    a, b = await pay(accounts, "a", "b", never, id="x")
    assert (a.events, b.events, a.state) == ((Withdrawn(2),), (Deposited(2),), Account([5, -2]))


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_lost_answer_is_no_repeat_and_stores_once(node, conn, accounts, restarts):
    await accounts.decide("a", deposit(5))
    calls = []

    async def function(a, b):
        calls.append(a)
        node.faults.drop_reply(Command.WRITE_EVENTS, count=1 if restarts else 3, kill=not restarts)
        if restarts:
            nursery.start_soon(restart)
        return transfer(2)(a, b)

    async def restart():
        await trio.sleep(0.5)
        node.faults.restart()

    async with trio.open_nursery() as nursery:
        a, b = await pay(accounts, "a", "b", function)
    assert (len(calls), a.is_repeat, b.is_repeat, b.events) == (1, False, False, (Deposited(2),))
    assert (await changes_in(conn), await changes_in(conn, "b")) == ([5, -2], [2])


async def test_opposite_transfers_and_single_commands_go_in_the_order_of_their_calls(conn, accounts):
    calls = []

    async def slow(number, *states):
        calls.append(number)
        await trio.sleep(1)
        return [[Deposited(number)]] * 2 if len(states) == 2 else [Deposited(number)]

    async def send(number, streams):
        with trio.move_on_after(0.5 if number == 4 else 100):
            function = partial(slow, number)
            await (pay(accounts, *streams, function) if streams[1:] else accounts.decide(streams, function))

    async with trio.open_nursery() as nursery:
        for number, streams in enumerate(["a", "ab", "ba", "b", "bc", "c"]):
            nursery.start_soon(send, number, streams)
            await trio.sleep(0.01)
    # Number 5 waits behind 4 only until that is cancelled.
    assert calls == [0, 5, 1, 2, 3]
    assert not accounts._queues


async def test_a_command_in_a_function_overtakes_a_transfer_that_waits_for_that_function(conn, accounts):
    async def outer(_):
        await trio.sleep(1)
        await accounts.decide("b", deposit(1))
        return [Deposited(5)]

    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accounts.decide, "a", outer)
            await trio.sleep(0.5)
            await pay(accounts, "b", "a", transfer(1))
    assert (await changes_in(conn), await changes_in(conn, "b")) == ([5, 1], [1, -1])


async def test_a_cycle_through_any_of_the_streams_raises(accounts):
    with trio.fail_after(30):
        with pytest.raises(RuntimeError, match="stream 'b' cannot wait for itself: the functions for 'a' and 'b' ->"):
            await pay(accounts, "a", "b", lambda *_: accounts.decide("b", never))
        with pytest.raises(RuntimeError, match="stream 'a' and 'b' cannot wait for itself"):
            await accounts.decide("b", lambda _: pay(accounts, "a", "b", never))


async def test_a_function_that_hangs_is_logged_once_with_its_streams(conn, caplog):
    async def hang(*_):
        await trio.sleep_forever()

    with trio.move_on_after(70):
        await accounts_on(conn).decide_with("a", [(accounts_on(conn), "b")], hang)
    (warning,) = warnings_in(caplog)
    assert "stream 'a' and 'b' for 60 s, and waits for the function" in warning


async def test_timeouts_do_not_add_up_along_a_chain_of_streams(node):
    async def send(source, target):
        with pytest.raises(NO_ANSWER):
            await pay(accounts, source, target, never)

    async with open_connection(node.settings.replace(operation_timeout=2), connect=node.connect) as conn:
        accounts, began = accounts_on(conn), trio.current_time()
        node.faults.kill()
        async with trio.open_nursery() as nursery:
            for streams in ("ab", "bc", "cd", "de"):
                nursery.start_soon(send, *streams)
                await trio.sleep(0.01)
    assert trio.current_time() - began < 2.5


@pytest.mark.slow
@pytest.mark.parametrize("lag", [1, 100])
async def test_a_follower_that_lags_is_waited_for_and_named(autojump_clock, lag):
    calls = []

    def function(a, b):
        calls.append(b.balance)
        return [Deposited(1)], []

    async with open_cluster(port=None, version="26.1") as cluster:
        follower = next(node for node in cluster.nodes if node is not cluster.master)
        async with (
            open_connection(cluster.master.settings, connect=cluster.connect) as conn,
            open_connection(follower.settings, connect=cluster.connect) as behind,
        ):
            cluster.lag(follower, lag)
            await accounts_on(conn).decide("b", deposit(5))
            # Like a proxy that sends reads to a follower.
            conn.read_stream = behind.read_stream
            if lag == 1:
                await pay(accounts_on(conn), "a", "b", function)
                assert calls == [0, 5]
            else:
                with pytest.raises(OperationTimedOut, match="no events of stream 'b', but the leader is at number 0"):
                    await pay(accounts_on(conn), "a", "b", function)


async def test_a_refusal_breaks_no_scavenge_if_a_new_stream_is_hard_deleted(node, conn):
    async def function(*_):
        await conn.delete_stream("b", expected=ANY, hard=True)
        raise Overdrawn

    with pytest.raises(StreamDeleted):
        await pay(accounts_on(conn), "a", "b", function)
    assert not node.store.appends_past_tombstones()


@pytest.mark.parametrize("version", ["4.1.1", "23.10"])
async def test_a_server_without_checks_is_refused_before_the_function_runs(conn):
    with pytest.raises(Unsupported, match="checks"):
        await pay(accounts_on(conn), "a", "b", never)


async def test_a_mistake_stores_nothing(conn):
    accounts = accounts_on(conn)
    async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as another:
        for others, function, complaint in [
            ([(accounts_on(conn), "a")], never, "'a' is given twice"),
            ([(accounts, "A")], never, "differ only in case"),
            ([(accounts_on(another), "b")], never, "has another connection"),
            ([], never, "others must be a list of at least one pair"),
            ((accounts, "b"), never, "each of others must be a pair"),
            ([("b", accounts)], never, "each of others must be a pair"),
            ([(accounts, "b")], [], "function must be a function"),
            ([(accounts, "b")], lambda *_: [Deposited(1), Deposited(1)], "must return 2 lists of events"),
            ([(accounts, "b")], lambda *_: [[Deposited(1)]], "must return 2 lists of events"),
            ([(accounts, "b")], lambda *_: ([Deposited(1)], [Account()]), "Account is not among the classes"),
        ]:
            with pytest.raises(InvalidArgument, match=complaint):
                await accounts.decide_with("a", others, function)
    assert await conn.last_number("a") is None


@pytest.mark.parametrize("events", [[], [Deposited(2)]], ids=["checked", "written"])
async def test_a_soft_deleted_stream_takes_part_only_without_its_whole_history(conn, events):
    accounts = accounts_on(conn)
    await accounts.decide("b", deposit(9))
    await conn.delete_stream("b", expected=ANY)
    with pytest.raises(HistoryIncomplete):
        await pay(accounts, "a", "b", never)
    others = [(accounts_on(conn, whole_history=False), "b")]
    _, b = await accounts.decide_with("a", others, lambda *_: ([Deposited(1)], events))
    assert (b.state.changes, b.number) == (await changes_in(conn, "b"), len(events))


async def pay_salaries(accounts, purpose):
    for name in "bcd":
        await pay(
            accounts, "a", name, lambda *_: ([Withdrawn(1)], [Deposited(1)]), cause=cause(), purpose=purpose(name)
        )


async def test_a_redelivery_for_other_streams_is_a_duplicate(conn, accounts):
    """Each `cause()` is another object, as if the event was read again."""
    await pay_salaries(accounts, lambda _: "salary")
    assert [await changes_in(conn, name) for name in "bcd"] == [[1], [], []]


async def test_a_loop_with_the_recipient_in_the_purpose_pays_each_once(conn, accounts, caplog):
    for _ in range(2):
        await pay_salaries(accounts, lambda name: f"salary:{name}")
    assert ([await changes_in(conn, name) for name in "bcd"], warnings_in(caplog)) == ([[1]] * 3, [])


async def count_calls_of_waiters(accounts, count, *, is_nested):
    """Return the lines run for each transfer that waits for stream "a" while "b" is free, and is cancelled."""
    calls = 0

    def trace(frame, event, argument):
        nonlocal calls
        calls += frame.f_globals["__name__"] == "trio_extreme.aggregates.turns"
        return trace

    async def queue_and_cancel():
        before = sys.gettrace()
        sys.settrace(trace)
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(pay, accounts, "a", "b", never)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        sys.settrace(before)

    async def hold(_):
        await (queue_and_cancel() if is_nested else done.wait())
        return []

    done = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(accounts.decide, "a", hold)
        if not is_nested:
            await trio.sleep(1)
            await queue_and_cancel()
            done.set()
    return calls / count


@pytest.mark.slow
@pytest.mark.parametrize("is_nested", [False, True])
async def test_queueing_and_cancelling_cost_the_same_however_many_wait(accounts, is_nested):
    few, many = [await count_calls_of_waiters(accounts, count, is_nested=is_nested) for count in (200, 3000)]
    assert 10 < many < 1.1 * few
