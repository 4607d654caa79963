"""A command appends only to the state that its function saw, counts once, and takes its turn."""

import pickle
import random
from contextlib import suppress
from functools import partial
from uuid import UUID

import pytest
import trio

from tests.support.accounts import (
    TYPES,
    Account,
    Deposited,
    Overdrawn,
    Withdrawn,
    accounts_on,
    changes_in,
    deposit,
    evolve,
    never,
    withdraw,
)
from tests.support.listening import running
from tests.support.server import unique
from trio_extreme import (
    ALL,
    ANY,
    NO_STREAM,
    STREAM_EXISTS,
    Aggregates,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    OperationTimedOut,
    OutcomeUnknown,
    StreamDeleted,
    StreamMetadata,
    TooManyConflicts,
    UnknownEventType,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.embedded import open_cluster
from trio_extreme.messages import Command


@pytest.mark.server
async def test_the_result_has_the_state_the_events_and_their_numbers(conn, accounts):
    assert await accounts.load(unique("a")) == (Account(), NO_STREAM)
    await accounts.decide(unique("a"), deposit(10))
    result = await accounts.decide(unique("a"), deposit(1, 2), metadata={"by": "ana"})
    assert (result.state, result.events) == (Account([10, 1, 2]), (Deposited(1), Deposited(2)))
    assert (result.first, result.last, result.number) == (1, 2, 2)
    assert pickle.loads(pickle.dumps(result)) == result  # noqa: S301 - our own bytes
    assert "Deposited" not in repr(result)
    assert await accounts.load(unique("a")) == (Account([10, 1, 2]), 2)
    assert [event.metadata async for event in conn.read_stream(unique("a"))] == [b"", b'{"by":"ana"}', b'{"by":"ana"}']


@pytest.mark.parametrize("function", [withdraw(10), withdraw(20), lambda _: []], ids=["events", "refusal", "nothing"])
@pytest.mark.server
async def test_every_kind_of_decision_is_made_again_after_a_conflict(conn, accounts, function):
    await accounts.decide(unique("a"), deposit(10))
    seen = []

    async def disturbed(account):
        seen.append(account.balance)
        if len(seen) == 1:
            await conn.append(unique("a"), TYPES.encode(Deposited(15)))
        return function(account)

    result = await accounts.decide(unique("a"), disturbed)
    assert seen == [10, 25]
    assert result.state.changes == await changes_in(conn)


@pytest.mark.slow
async def test_conflicts_end_after_twenty_attempts_with_pauses(conn, accounts):
    async def disturbed(_):
        await conn.append("a", TYPES.encode(Deposited(1)))
        return [Withdrawn(1)]

    began = trio.current_time()
    with pytest.raises(TooManyConflicts, match="stream 'a' changed during each of 20 attempts"):
        await accounts.decide("a", disturbed)
    assert 0.5 < trio.current_time() - began < 7.5
    assert await changes_in(conn) == [1] * 20


@pytest.mark.slow
async def test_too_many_conflicts_are_no_outage_for_the_next_command(conn, accounts, nursery, monkeypatch):
    async def disturbed(_):
        if not queued:
            queued.append(nursery.start_soon(accounts.decide, "a", deposit(5)))
        await conn.append("a", TYPES.encode(Deposited(1)))
        return [Withdrawn(1)]

    queued = []
    monkeypatch.setattr("trio_extreme.aggregates.commands.wait_out", None)
    with pytest.raises(TooManyConflicts):
        await accounts.decide("a", disturbed)
    assert (await accounts.decide("a", deposit(7))).state.changes == [*[1] * 20, 5, 7]


@pytest.mark.server
async def test_a_refusal_stores_nothing_and_is_decided_again(conn, accounts):
    with pytest.raises(Overdrawn):
        await accounts.decide(unique("a"), withdraw(5), id="w")
    assert (await accounts.decide(unique("a"), deposit(), id="w")).number == NO_STREAM
    assert await conn.last_number(unique("a")) is None
    await accounts.decide(unique("a"), deposit(5))
    assert (await accounts.decide(unique("a"), withdraw(5), id="w")).state == Account([5, -5])


async def test_a_repeat_returns_its_first_events_and_the_current_state(node, conn, accounts):
    await accounts.decide("a", deposit(1))
    await accounts.decide("a", deposit(2, 3), id=UUID(int=7))
    await accounts.decide("a", deposit(4))
    node.faults.restart()
    for replica in (accounts, accounts_on(conn)):
        again = await replica.decide("a", never, id=str(UUID(int=7)), expected=0)
        assert (again.events, again.first, again.last) == ((Deposited(2), Deposited(3)), 1, 2)
        assert (again.state, again.number) == (Account([1, 2, 3, 4]), 3)


@pytest.mark.parametrize("ours", [(1, 2), (1,), (1, 2, 3), (8, 9), ()])
@pytest.mark.server
async def test_of_two_replicas_with_one_id_the_first_counts_whatever_the_second_decides(conn, accounts, ours):
    async def overtaken(_):
        await accounts_on(conn).decide(unique("a"), deposit(1, 2), id="x")
        return map(Deposited, ours)

    result = await accounts.decide(unique("a"), overtaken, id="x")
    assert (result.events, result.state) == ((Deposited(1), Deposited(2)), Account([1, 2]))
    assert await changes_in(conn) == [1, 2]


@pytest.mark.server
async def test_of_two_replicas_that_decide_the_same_exactly_one_gets_a_position(conn, accounts):
    results = []

    async def overtaken(_):
        results.append(await accounts_on(conn).decide(unique("a"), deposit(1, 2), id="x"))
        # A program may seed it, and so both replicas do.
        random.seed(0)
        return [Deposited(1), Deposited(2)]

    before = random.getstate()
    random.seed(0)
    results.append(await accounts.decide(unique("a"), overtaken, id="x"))
    random.setstate(before)
    assert [(result.position is None, result.first, result.last) for result in results] == [(False, 0, 1), (True, 0, 1)]
    assert await changes_in(conn) == [1, 2]


async def test_the_key_in_event_ids_is_derived_from_the_id_and_the_stream_in_every_release(conn, accounts):
    for stream in "ab":
        await accounts.decide(stream, deposit(1, 1), id="x")
    ids = [str(event.id) for stream in "ab" async for event in conn.read_stream(stream)]
    assert [each[:-12] for each in ids] == ["7f0fcd97-509c-8c68-937b-"] * 2 + ["7aa41706-c4f9-8e7b-ace8-"] * 2
    assert len({each[-12:] for each in ids}) == 4


@pytest.mark.parametrize("id_", [None, "x"])
@pytest.mark.parametrize("before", [(), (5,)])
async def test_a_lost_answer_does_not_run_the_function_again(node, conn, accounts, id_, before):
    await accounts.decide("a", deposit(*before))
    calls = []

    def function(account):
        calls.append(account)
        # The connection gives up after the second.
        node.faults.drop_reply(Command.WRITE_EVENTS, count=3, kill=True)
        return [Deposited(1)]

    assert (await accounts.decide("a", function, id=id_)).state.changes == await changes_in(conn) == [*before, 1]
    assert len(calls) == 1


@pytest.mark.parametrize(
    "errors", [[OutcomeUnknown("")] * 3, [OutcomeUnknown(""), OperationTimedOut()], [OperationTimedOut()]]
)
async def test_an_append_that_stays_in_doubt_is_never_reported_as_failed(conn, accounts, monkeypatch, errors):
    await accounts.decide("a", deposit(5))
    left, ids = list(errors), set()

    async def append(_, events, expected):
        ids.update(event.id for event in events)
        raise left.pop(0)

    with monkeypatch.context() as patched:
        patched.setattr(conn, "append", append)
        with pytest.raises(type(errors[0])):
            await accounts.decide("a", deposit(1))
    assert (left, len(ids)) == ([], 1)
    assert await accounts.load("a") == (Account([5]), 0)


@pytest.mark.slow
async def test_a_command_that_is_cancelled_at_any_moment_counts_once_when_repeated(node, conn, accounts):
    node.faults.delay(0.01)
    written_anyway = 0
    for step in range(10):
        with trio.move_on_after(step * 0.004) as scope:
            await accounts.decide("a", deposit(step), id=str(step))
        written_anyway += scope.cancelled_caught and step in await changes_in(conn)
        assert (await accounts.decide("a", deposit(step), id=str(step))).state == Account(list(range(step + 1)))
    assert written_anyway
    assert await changes_in(conn) == list(range(10))


@pytest.mark.parametrize("function", [withdraw(5), lambda _: []], ids=["refusal", "nothing"])
@pytest.mark.parametrize("before", [(1,), (), "metadata"], ids=["events", "new", "only metadata"])
@pytest.mark.slow
async def test_no_decision_rests_on_a_read_during_an_election(version, options, function, before, autojump_clock):
    seen = []

    def watched(account):
        seen.append(account.balance)
        return function(account)

    async with (
        open_cluster(port=None, version=version, failover_time=1) as cluster,
        open_connection(cluster.master.settings, connect=cluster.connect) as ours,
        open_connection(cluster.master.settings, connect=cluster.connect) as theirs,
    ):
        accounts = accounts_on(ours, **options)
        if before == "metadata":
            await ours.set_metadata("a", StreamMetadata(max_count=100))
            before = ()
        first = await accounts.decide("a", deposit(*before))
        cluster.resign(keep=True, late=0.9)
        with trio.move_on_after(0.05):
            await theirs.append("a", TYPES.encode(Deposited(9)), expected=first.number)
        await accounts.decide("a", watched)
    assert (seen[0], seen[-1]) == (sum(before), sum(before) + 9)


@pytest.mark.parametrize("function", [withdraw(5), lambda _: []], ids=["refusal", "nothing"])
@pytest.mark.parametrize("state", ["new", "only metadata", "events"])
@pytest.mark.parametrize("version", ["26.1"])
async def test_no_command_breaks_scavenges_whenever_its_stream_is_hard_deleted(node, conn, function, state):
    accounts, outcomes = accounts_on(conn), set()

    async def delete(stream, seconds):
        await trio.sleep(seconds)
        await other.delete_stream(stream, expected=ANY, hard=True)

    node.faults.delay(0.01)
    # Each round trip of the command gets a delete before it. Its own connection would keep the two in order.
    async with open_connection(node.settings, connect=node.connect) as other:
        for step in range(7):
            stream = f"a-{step}"
            if state == "only metadata":
                await conn.set_metadata(stream, StreamMetadata(max_count=100))
            elif state == "events":
                await accounts.decide(stream, deposit(1))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(delete, stream, 0.005 + step * 0.01)
                try:
                    with suppress(Overdrawn):
                        await accounts.decide(stream, function)
                    outcomes.add("confirmed")
                except StreamDeleted:
                    outcomes.add("deleted")
    assert outcomes == {"deleted", "confirmed"}
    assert not node.store.appends_past_tombstones()


@pytest.mark.server
async def test_the_number_that_the_user_saw_must_be_the_last(conn, accounts):
    for wrong in (0, STREAM_EXISTS):
        with pytest.raises(WrongExpectedVersion):
            await accounts.decide(unique("a"), never, expected=wrong)
    for right in (NO_STREAM, 0, STREAM_EXISTS):
        await accounts.decide(unique("a"), deposit(1), expected=right)
    for wrong in (NO_STREAM, 1, 3):
        with pytest.raises(WrongExpectedVersion) as caught:
            await accounts.decide(unique("a"), never, expected=wrong)
        assert (caught.value.expected, caught.value.actual) == (wrong, 2)

    async def disturbed(_):
        await conn.append(unique("a"), TYPES.encode(Deposited(7)))
        return [Withdrawn(1)]

    with pytest.raises(WrongExpectedVersion):
        await accounts.decide(unique("a"), disturbed, expected=2)
    assert await changes_in(conn) == [1, 1, 1, 7]


async def test_commands_for_one_stream_take_turns_in_their_order(conn, accounts):
    calls = []

    async def slow(number, _):
        calls.append(number)
        await trio.sleep(1)
        if number == 3:
            raise Overdrawn
        return [Deposited(number)]

    async def send(number):
        with suppress(Overdrawn), trio.move_on_after(0.5 if number in (0, 5) else 100):
            await accounts.decide("a", partial(slow, number))

    async with trio.open_nursery() as nursery:
        for number in range(8):
            nursery.start_soon(send, number)
            await trio.sleep(0.01)
        with trio.fail_after(0.1):
            await accounts.decide("b", deposit(1))
    assert calls == [0, 1, 2, 3, 4, 6, 7]
    assert await changes_in(conn) == [1, 2, 4, 6, 7]
    assert not accounts._queues


@pytest.mark.server
async def test_a_function_that_waits_for_its_own_stream_gets_an_error(accounts):
    with pytest.raises(RuntimeError, match="cannot wait for itself"):
        await accounts.decide(unique("a"), lambda _: accounts.decide(unique("a"), never))


@pytest.mark.parametrize("stream", ["a", ALL])
@pytest.mark.slow
async def test_a_listener_reaches_every_kind_of_result(conn, accounts, stream):
    handled = []

    async def handle(event):
        await trio.sleep(1)
        handled.extend([event.number] * (event.stream == "a"))

    listener = Listener(conn, stream, handle, checkpoints=MemoryCheckpoints())
    async with running(listener):
        with trio.fail_after(60):
            await listener.reached(await accounts.decide("a", deposit()))
            await listener.reached(await accounts.decide("a", deposit(1)))
            assert handled == [0]
            for number, repeat in enumerate((partial(accounts.decide, id="1"), accounts.decide), 1):
                await accounts.decide("a", deposit(1), id=str(number))
                await listener.reached(await repeat("a", deposit()))
                assert handled[-1] == number


@pytest.mark.server
async def test_an_unknown_type_stops_a_command_unless_it_is_ignored(conn, accounts):
    await conn.append(unique("a"), NewEvent("Noted"))
    assert (await accounts.decide(unique("a"), deposit(1))).number == 1
    await conn.append(unique("a"), NewEvent.link(await conn.read_event(unique("a"), 1)))
    for _ in range(2):
        with pytest.raises(UnknownEventType, match=f"event 2 of stream '{unique('a')}'"):
            await accounts.decide(unique("a"), never)


@pytest.mark.parametrize(
    ("function", "arguments", "complaint"),
    [
        (lambda _: None, {}, "must return a list of events, which may be empty, not NoneType"),
        (lambda _: Deposited(1), {}, "not Deposited"),
        (lambda _: [Deposited(1), Account()], {}, "Account is not among the classes"),
        (deposit(1, None), {}, "Deposited.amount does not allow None"),
        (deposit(1), {"metadata": {1j}}, "metadata cannot be written as JSON"),
        ([Deposited(1)], {}, "function must be a function"),
        (never, {"id": ""}, "id must be a non-empty string"),
        (never, {"id": 7}, "id must be a non-empty string"),
        (never, {"id": "\ud800"}, "half of a surrogate pair"),
        (never, {"expected": "3"}, "expected must be"),
    ],
)
@pytest.mark.parametrize("version", ["4.1.1"])
@pytest.mark.server
async def test_a_mistake_stores_nothing(conn, function, arguments, complaint):
    with pytest.raises(InvalidArgument, match=complaint):
        await accounts_on(conn).decide(unique("a"), function, **arguments)
    assert await conn.last_number(unique("a")) is None


@pytest.mark.server
async def test_an_event_that_evolve_fails_at_is_not_stored(conn):
    with pytest.raises(ZeroDivisionError):
        await accounts_on(conn, initial=int, evolve=lambda _, event: 1 / event.amount).decide(
            unique("a"), deposit(1, 0)
        )
    assert await conn.last_number(unique("a")) is None


@pytest.mark.parametrize(
    "wrong",
    [{"types": [Deposited]}, {"initial": Account()}, {"evolve": changes_in}, {"cache_size": True}],
    ids=lambda wrong: next(iter(wrong)),
)
def test_a_wrong_argument_is_named(wrong):
    with pytest.raises(InvalidArgument, match=f"{next(iter(wrong))} must be"):
        Aggregates(None, **{"types": TYPES, "initial": Account, "evolve": evolve} | wrong)
