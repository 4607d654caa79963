"""A deadline fires once, at its time, and never early."""

import json
import logging
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
import trio

from tests.sessions.steps import GRPC, TCP
from tests.support.listening import logged
from tests.support.loans import (
    DAY,
    HOUR,
    START,
    TYPES,
    Dropped,
    Fired,
    Planned,
    decide,
    due,
    in_sqlite,
    make_loans,
    problem_of,
)
from trio_extreme import (
    ALL,
    Aggregates,
    CheckpointError,
    EventTypes,
    Filter,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewAppend,
    NewEvent,
    Snapshots,
    run_listeners,
)
from trio_extreme.messages import Command


@pytest.mark.service_user
@pytest.mark.parametrize("version", [GRPC, TCP])
async def test_an_overdue_deadline_fires_once(library, caplog):
    await library.plan(1, -HOUR)
    await library.plan(2, HOUR)
    async with library.running():
        await library.plan(3, 0 * HOUR)
        await library.expect("1 return", "3 return")
    library.time += 2 * HOUR
    for _ in range(2):
        async with library.running():
            await library.expect("1 return", "2 return", "3 return")
    assert logged(caplog, logging.WARNING) + logged(caplog, logging.ERROR) == []


async def test_a_moved_deadline_fires_only_at_its_new_time(library):
    await library.plan("later", HOUR)
    await library.plan("earlier", 9 * HOUR)
    await library.run_once()
    await library.plan("later", 5 * HOUR)
    await library.plan("earlier", 3 * HOUR)
    library.time += 2 * HOUR
    async with library.running() as running:
        await library.expect()
        await library.skip_to(3 * HOUR, running)
        assert await library.fired() == ["earlier return"]
        await library.skip_to(10 * HOUR, running)
        assert await library.fired() == ["earlier return", "later return"]


async def test_a_wrong_row_fires_nothing_early(library):
    await library.plan(1, HOUR)
    await library.run_once()
    library.query("UPDATE trio_extreme_deadlines SET due = 0")
    await library.run_once()
    assert await library.fired() == []
    assert [entry.due for entry in await library.deadlines().entries()] == [START + HOUR]


@in_sqlite
async def test_a_deadline_that_moves_during_its_command_does_not_fire(library):
    async def move_once():
        if await library.conn.last_number("loan-1") == 0:
            await library.plan(1, DAY, metadata={"$correlationId": "moved"})

    await library.plan(1, -HOUR)
    await library.run_once(loans=make_loans(library.conn, metadata=move_once))
    assert await library.fired() == []


async def test_the_deadlines_of_one_stream_are_independent(library):
    async with library.running() as running:
        for what, hours in {"a": 1, "b": 1, "c": 2, "d": 3, "e": 4}.items():
            await library.plan(1, hours * HOUR, what)
        await library.skip_to(HOUR, running)
        await library.write(1, Dropped("c"))
        await library.skip_to(2 * HOUR, running)
        assert await library.fired() == ["1 a", "1 b"]
        await library.skip_to(9 * HOUR, running)
        assert await library.fired() == ["1 a", "1 b", "1 d", "1 e"]


async def test_a_deadline_that_is_cancelled_as_it_passes_has_one_outcome(library, node):
    async def cancel(loan):
        await trio.sleep(loan / 1000)
        await make_loans(library.conn).decide(f"loan-{loan}", lambda state: [Dropped("return")] if state else [])

    async with library.running() as running:
        for loan in range(80):
            await library.plan(loan, HOUR)
        await running.settle()
        library.time += HOUR
        node.faults.delay(0.01)
        async with trio.open_nursery() as nursery:
            for loan in range(80):
                nursery.start_soon(cancel, loan)
            await running.settle()
    assert 0 < len(await library.fired()) < 80
    assert {await library.conn.last_number(f"loan-{loan}") for loan in range(80)} == {1}


async def test_cancelling_a_deadline_that_is_gone_is_harmless(library):
    async with library.running() as running:
        await library.plan(1, HOUR)
        await library.plan(3, 2 * HOUR)
        await library.skip_to(HOUR, running)
        for loan in 1, 2, 3, 3:
            await library.write(loan, Dropped("return"))
        await library.plan(1, 3 * HOUR, "again")
        await library.skip_to(4 * HOUR, running)
        assert (await library.fired(), problem_of(running)) == (["1 again", "1 return"], None)


@pytest.mark.parametrize("version", [GRPC, TCP])
@pytest.mark.parametrize("whole_history", [True, False])
async def test_an_ended_or_deleted_stream_is_left_alone(library, caplog, whole_history):
    async with library.running(loans=make_loans(library.conn, whole_history=whole_history)) as running:
        for loan in range(4):
            await library.plan(loan, HOUR)
        await running.settle()
        await library.write(0, Dropped("return"))
        await library.conn.delete_stream("loan-1", expected=0)
        await library.conn.delete_stream("loan-2", expected=0, hard=True)
        await library.skip_to(2 * HOUR, running)
        assert (await library.fired(), problem_of(running), await library.states()) == (["3 return"], None, {})
    assert logged(caplog, logging.WARNING) + logged(caplog, logging.ERROR) == []


@in_sqlite
async def test_a_truncated_stream_is_reported(library):
    await library.write(1, Planned("a", START), Planned("b", START))
    await library.conn.update_metadata("loan-1", truncate_before=1)
    assert "1 failing, as with HistoryIncomplete" in await library.run_once()


async def test_a_recurring_deadline_has_no_burst_after_a_pause_or_a_change_of_the_clocks(library):
    berlin = ZoneInfo("Europe/Berlin")

    def next_time(after):
        today = after.astimezone(berlin).replace(hour=2, minute=30, second=0, microsecond=0, fold=0)
        return today if today.timestamp() > after.timestamp() else today + DAY

    def remind(_, now):
        return [Fired("daily", now), Planned("daily", next_time(now))]

    await library.write(1, Planned("daily", next_time(START)))
    await library.run_once(decide=remind)
    library.time = datetime(2031, 10, 25, 22, tzinfo=UTC)
    async with library.running(decide=remind, now=lambda: library.time.astimezone(berlin)) as running:
        await library.expect("1 daily")
        for _ in range(24):
            library.time += HOUR / 4
            await running.settle()
    assert await library.fired() == ["1 daily"] * 2


@in_sqlite
async def test_a_recurrence_from_the_deadline_stores_each_missed_period(library):
    async with library.running(decide=lambda state, now: [Fired("a", now), Planned("a", state["a"] + HOUR)]) as running:
        await library.plan(1, HOUR, "a")
        await library.skip_to(250 * HOUR, running)
    assert len(await library.fired()) == 250


async def test_a_deadline_fires_on_time_under_a_mock_clock(library):
    def now():
        return library.time + timedelta(seconds=trio.current_time())

    async with library.running(now=now):
        await library.write(1, Planned("return", at := now() + timedelta(seconds=7.3)))
        await library.expect(after=7)
        await library.expect("1 return")
    assert timedelta() <= TYPES.decode(await library.conn.read_event("loan-1", 1)).at - at <= timedelta(seconds=0.01)


async def test_a_decision_that_leaves_the_state_due_stores_nothing(library, caplog):
    calls = []

    def faulty(state, now):
        calls.append(1)
        (what,) = state
        kinds = {"none": [], "same": [Fired("other", now)], "now": [Fired(what, now), Planned(what, now)]}
        return (kinds | {"single": Fired(what, now)}).get(what, [Fired(what, now)])

    async with library.running(decide=faulty) as running:
        for what in "none", "same", "now", "single", "good":
            await library.plan(what, HOUR, what)
        await library.skip_to(2 * HOUR, running)
        before = len(calls)
        await library.expect("good good")
        assert "4 failing, as with InvalidArgument" in problem_of(running)
        assert len(calls) == before
    assert "decide must return" in caplog.text


@in_sqlite
async def test_a_deadline_without_a_time_zone_is_reported(library, caplog):
    await library.plan(1, HOUR)
    assert "1 failing" in await library.run_once(due=lambda state: due(state).replace(tzinfo=None))
    assert "the result of due must be a datetime with a time zone" in caplog.text


async def test_a_failing_stream_stops_no_other(library, caplog):
    broken, secret = {"bad"}, "private-data"

    def fragile(state, now):
        if broken & set(state):
            raise KeyError(secret)
        return decide(state, now)

    async with run_listeners(deadlines := library.deadlines(decide=fragile)) as running:
        await library.conn.append("loan-odd", NewEvent.json("Planned", {}))
        for loan in range(70):
            await library.plan(loan, HOUR, "bad")
        await library.plan("good", 2 * HOUR)
        await library.skip_to(2 * HOUR, running)
        assert await library.fired() == ["good return"]
        assert "71 failing" in problem_of(running)
        await library.skip_to(2 * HOUR + timedelta(seconds=2), running)
        entry = next(each for each in await deadlines.entries("failing") if each.stream == "loan-0")
        assert (entry.error, entry.failures, entry.due) == ("KeyError", 2, library.time + timedelta(seconds=4))
        assert len(logged(caplog, logging.ERROR)) == 2
        assert secret not in caplog.text
        broken.clear()
        await library.conn.delete_stream("loan-odd", expected=0, hard=True)
        await library.skip_to(3 * HOUR, running)
        assert (len(await library.fired()), problem_of(running)) == (71, None)


@pytest.mark.parametrize("version", [GRPC, TCP])
async def test_a_lost_answer_and_an_outage_of_the_server_lose_no_deadline(library, node):
    async with library.running() as running:
        await library.plan(1, HOUR)
        await library.plan(2, 2 * HOUR)
        await running.settle()
        node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
        library.time += HOUR
        await library.expect("1 return")
        node.faults.kill()
        library.time += HOUR
        # Longer than `operation_timeout`.
        await trio.sleep(70)
        node.faults.start()
        await library.expect("1 return", "2 return", after=20)
        assert problem_of(running) is None


async def test_new_deadlines_cost_one_read_each_and_no_append(library, node, monkeypatch):
    async with library.running() as running:
        library.note_reads(monkeypatch)
        events = (TYPES.encode(Planned("return", START + HOUR + loan * DAY)) for loan in range(600))
        await library.conn.append_many([NewAppend(f"loan-{loan}", event, -1) for loan, event in enumerate(events)])
        monkeypatch.delattr(type(library.conn), "append")
        await running.settle()
        await trio.sleep(10)
        assert problem_of(running) is None
    assert sorted(library.reads) == sorted(map(str, range(600)))


@in_sqlite
@pytest.mark.parametrize(
    "options", [{}, {"cache_size": 100}, {"snapshots": Snapshots("loan", dict[str, datetime], version=1, every=2)}]
)
async def test_events_continue_the_correlation_id_of_the_last_event(library, options):
    loans = make_loans(library.conn, metadata=lambda: {"release": 7}, **options)
    for chain in "first", "second", "last":
        await loans.decide("loan-1", lambda _: [Planned("a", START)] * 2, metadata={"$correlationId": chain})
    await loans.decide("loan-1", lambda _: [])
    await library.plan(2, -HOUR)
    await library.run_once(loans=loans)
    origin = await library.conn.read_event("loan-2", 0)
    for stream, number, chain in ("loan-1", 6, "last"), ("loan-2", 1, str(origin.id)):
        metadata = json.loads((await library.conn.read_event(stream, number)).metadata)
        assert metadata == {"$correlationId": chain, "release": 7, "deadlines": "loans"}


async def test_a_deadline_outlives_renamed_code(library):
    @dataclass
    class Scheduled:
        what: str
        at: datetime

    await library.plan(1, HOUR)
    await library.run_once()
    types = EventTypes(Fired)
    types.add(Scheduled, name="Planned")
    loans = Aggregates(
        library.conn, types, initial=lambda: None, evolve=lambda _, event: event if type(event) is Scheduled else None
    )
    library.time += HOUR
    await library.run_once(
        loans=loans, due=lambda loan: loan and loan.at, decide=lambda loan, at: [Fired(loan.what, at)]
    )
    assert await library.fired() == ["1 return"]


async def test_a_paused_replica_fires_nothing(library):
    async with run_listeners(deadlines := library.deadlines()) as running:
        await library.plan(1, HOUR)
        await running.settle()
        await deadlines.pause()
        library.time += HOUR
        await library.expect()
        deadlines.resume()
        await library.expect("1 return")


async def test_any_name_of_a_stream_and_any_time_can_be_stored(library):
    names = ["a", "A", "a ", "\0", 'ž"\\%s', "".join(map(str, range(3000)))]
    for name in names:
        await library.write(name, Planned("a", datetime.max.replace(tzinfo=UTC)))
    await library.run_once()
    assert await library.states() == dict.fromkeys(names, "waiting")


async def test_a_read_model_keeps_its_checkpoint_and_is_not_taken_for_a_renamed_listener(library):
    async def ignore(*_):
        pass

    def listener(name):
        options = {"checkpoints": library.store(), "name": name, "filter": Filter.by_stream("loan-")}
        return Listener(library.conn, ALL, ignore, **options)

    await library.plan(1, -HOUR)
    await library.run_once(name="first")
    async with run_listeners(listener("loans")) as running:
        await running.settle()
    before = library.query("SELECT * FROM trio_extreme_checkpoints WHERE name = 'loans'")
    await library.run_once(name="second")
    with pytest.raises(CheckpointError, match="another kind of listener: give the Deadlines a name="):
        await library.run_once()
    with pytest.raises(CheckpointError, match="no deadlines with the name 'loans'"):
        await library.deadlines().rebuild()
    assert library.query("SELECT * FROM trio_extreme_checkpoints WHERE name = 'loans'") == before


@in_sqlite
@pytest.mark.parametrize(
    ("argument", "value"),
    [
        *(("prefix", value) for value in ("", "$ce-loan", None)),
        *(("look_back", value) for value in (3, -HOUR)),
        *((argument, trio.sleep) for argument in ("due", "decide", "now")),
        ("name", ""),
    ],
)
async def test_an_invalid_argument_is_named(library, argument, value):
    with pytest.raises(InvalidArgument, match=argument):
        library.deadlines(**{argument: value})


@in_sqlite
async def test_the_store_and_the_aggregates_are_checked(library):
    with pytest.raises(InvalidArgument, match="checkpoints must be a store in PostgreSQL, SQLite"):
        library.deadlines(store=MemoryCheckpoints())
    with pytest.raises(InvalidArgument, match="aggregates"):
        library.deadlines(loans=library.conn)
