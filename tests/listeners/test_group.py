"""The listener for groups."""

import json
from dataclasses import dataclass
from math import inf

import pytest
import trio

from tests.behaviours.consuming import read_numbers
from tests.support.helpers import new_events
from tests.support.listening import Countdown, Seen, run_for, running
from tests.support.server import unique
from tests.support.service_user import ADMIN, SERVICE
from trio_extreme import (
    ANY,
    START,
    GroupListener,
    GroupNotFound,
    Handlers,
    InvalidArgument,
    ListenerState,
    NakAction,
    NewEvent,
    Park,
    PersistentSettings,
    Retry,
    Skip,
    Stop,
    StreamDeleted,
)

JOBS, BAD = 8, 3
HEALTHY = [number for number in range(JOBS) if number != BAD]


@pytest.fixture(params=["4.1.1", "26.1"])
def version(request):
    return request.param


@pytest.fixture
async def conn(conn, node, autojump_clock):
    """A connection to a node that has the jobs and their group."""
    await conn.append(unique("jobs"), new_events(JOBS))
    # A real server has an admin of its own.
    credentials = ADMIN if node.settings.username == SERVICE.login else None
    await conn.create_persistent(unique("jobs"), "g", PersistentSettings(start_from=START), credentials=credentials)
    return conn


def parked_stream():
    return f"$persistentsubscription-{unique('jobs')}::g-parked"


def listen(conn, handle, **options):
    return GroupListener(conn, unique("jobs"), "g", handle, **options)


def failing(seconds=0.1):
    """Return a handler that always fails for one event."""
    seen = Seen(seconds=lambda _: seconds)
    seen.errors[BAD] = [ZeroDivisionError("no \ud800 good") for _ in range(100)]
    return seen


async def remaining(conn):
    """Return the events that the next listener gets."""
    seen = Seen()
    await run_for(listen(conn, seen))
    return sorted(seen.checkpoints)


@pytest.mark.server
async def test_by_default_a_bad_event_is_parked_and_harms_no_other(conn, caplog):
    seen = failing()
    listener = listen(conn, seen)
    await run_for(listener, 100)
    assert seen.checkpoints == HEALTHY
    (parked,) = [event async for event in conn.read_stream(parked_stream())]
    assert parked.number == BAD
    assert (listener.status.handled, listener.status.errors) == (JOBS - 1, 4)
    assert isinstance(listener.status.last_error, ZeroDivisionError)
    assert "whose handler raised ZeroDivisionError" in caplog.text
    assert "good" not in caplog.text
    assert await remaining(conn) == []


@pytest.mark.server
async def test_a_retry_that_succeeds_parks_nothing(conn, seen):
    seen.errors[BAD] = [KeyError()]
    await run_for(listen(conn, seen))
    assert seen.checkpoints == list(range(JOBS))
    assert await read_numbers(conn, parked_stream(), missing_ok=True) == []


async def test_events_are_handled_concurrently(conn):
    seen = Seen(seconds=lambda _: 1)
    async with running(listen(conn, seen, concurrency=4)):
        started = trio.current_time()
        await seen.wait_for(JOBS)
        assert trio.current_time() - started == pytest.approx(2, abs=0.1)


@pytest.mark.parametrize(
    ("on_error", "errors", "parked"),
    [
        (Skip(), 1, []),
        (Park(), 1, [BAD]),
        (Retry(2, then=Skip()), 3, []),
        (NakAction.RETRY, 11, [BAD]),
        (NakAction.SKIP, 1, []),
    ],
)
@pytest.mark.server
async def test_on_error_applies_to_the_bad_event_alone(conn, on_error, errors, parked):
    seen = failing()
    listener = listen(conn, seen, concurrency=4, on_error=on_error)
    await run_for(listener)
    assert (sorted(seen.checkpoints), listener.status.errors) == (HEALTHY, errors)
    assert await read_numbers(conn, parked_stream(), missing_ok=True) == parked
    assert await remaining(conn) == []


@pytest.mark.server
async def test_an_event_can_be_parked_in_a_stream(conn):
    await run_for(listen(conn, failing(), on_error=Park(unique("bad-jobs"))))
    (event,) = [event async for event in conn.read_stream(unique("bad-jobs"))]
    assert (event.number, json.loads(event.link.metadata)["listener"]) == (BAD, unique("jobs::g"))
    assert await remaining(conn) == []


@pytest.mark.server
async def test_an_event_that_cannot_be_parked_ends_the_listener_and_stays(conn):
    await conn.delete_stream(unique("bad-jobs"), expected=ANY, hard=True)
    with pytest.raises(StreamDeleted):
        await run_for(listen(conn, failing(), on_error=Park(unique("bad-jobs"))))
    assert BAD in await remaining(conn)


@pytest.mark.server
async def test_without_a_policy_the_others_finish_and_the_first_error_is_raised_bare(conn):
    seen = failing()
    seen.errors[BAD + 1] = [ZeroDivisionError()]
    with pytest.raises(ZeroDivisionError):
        await run_for(listen(conn, seen, concurrency=5, in_flight=5, on_error=None))
    assert sorted(seen.checkpoints) == [0, 1, 2]
    assert await remaining(conn) == list(range(BAD, JOBS))


@pytest.mark.parametrize("how", ["policy", "result"])
@pytest.mark.server
async def test_stop_leaves_the_event_for_the_next_run(conn, how):
    seen = failing() if how == "policy" else Seen(stop_at=BAD)
    with trio.fail_at(inf) as scope:
        await listen(conn, seen, on_error=Stop()).run(task_status=Countdown(scope, 10))
    assert await remaining(conn) == list(range(BAD, JOBS))


@pytest.mark.server
async def test_stop_lets_the_handlers_finish(conn):
    seen = Seen(seconds=lambda _: 2)
    listener = listen(conn, seen, concurrency=2)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            await nursery.start(listener.run)
            with pytest.raises(trio.BusyResourceError, match="runs already"):
                await listener.run()
            await trio.sleep(1)
            listener.stop()
    assert sorted(seen.checkpoints) == [0, 1]
    assert repr(listener) == f"<GroupListener '{unique('jobs')}::g': stopped, 2 events handled>"
    await run_for(listener, 100)
    assert sorted(seen.checkpoints) == list(range(JOBS))


@pytest.mark.server
async def test_stop_does_not_wait_for_a_retry(conn):
    listener = listen(conn, failing(0), on_error=Retry(backoff=20, then=Skip()))
    with trio.fail_at(inf) as scope:
        async with trio.open_nursery() as nursery:
            await nursery.start(listener.run)
            await trio.sleep(1)
            scope.deadline = trio.current_time() + 1
            listener.stop()
    assert BAD in await remaining(conn)


@pytest.mark.server
async def test_cancelling_acks_no_unfinished_event(conn):
    seen = Seen(seconds=lambda _: 2)
    async with running(listen(conn, seen, concurrency=2)):
        await seen.wait_for(2)
        await trio.sleep(1)
    assert await remaining(conn) == list(range(2, JOBS))


@pytest.mark.service_user
async def test_it_waits_for_a_server_that_is_away_and_says_so(node, conn, seen):
    listener = listen(conn, seen)
    node.faults.kill(100)
    with trio.fail_after(300):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listener.run)
            await trio.sleep(90)
            assert listener.status.state is ListenerState.OFFLINE
            await seen.wait_for(JOBS)
            assert listener.status.state is ListenerState.LIVE
            node.faults.kill(5)
            await trio.sleep(1)
            assert listener.status.state is ListenerState.OFFLINE
            listener.stop()


@pytest.mark.server
async def test_it_waits_while_the_group_is_full(conn, seen):
    await conn.update_persistent(unique("jobs"), "g", PersistentSettings(start_from=START, subscriber_max_count=1))
    has_begun = trio.Event()
    may_return = trio.Event()

    async def hold(_):
        has_begun.set()
        await may_return.wait()

    first = listen(conn, hold)
    second = listen(conn, seen)
    async with running(first), running(second):
        assert second.status.state is ListenerState.WAITING
        await has_begun.wait()
        first.stop()
        may_return.set()
        assert sorted(await seen.wait_for(JOBS - 1)) == list(range(1, JOBS))


@pytest.mark.server
async def test_a_deleted_group_ends_it_with_one_error(conn, seen, nursery):
    async def delete():
        await trio.sleep(1)
        await conn.delete_persistent(unique("jobs"), "g")

    nursery.start_soon(delete)
    for _ in range(2):
        with pytest.raises(GroupNotFound):
            await run_for(listen(conn, seen, concurrency=3))


@pytest.mark.server
async def test_handlers_get_typed_events(conn):
    @dataclass
    class Mail:
        to: str

    handlers, sent = Handlers(), []

    @handlers.on(Mail)
    async def send(event):
        sent.append((event.body, event.retry_count or 0))

    await conn.append(unique("jobs"), NewEvent.of(Mail("ana")))
    await run_for(listen(conn, handlers))
    assert sent == [(Mail("ana"), 0)]
    assert await remaining(conn) == []


@pytest.mark.server
async def test_a_plain_function_ends_it_whatever_on_error_says(conn):
    with pytest.raises(InvalidArgument, match="write async def"):
        await run_for(listen(conn, lambda event: None, on_error=Skip()))
    assert await remaining(conn) == list(range(JOBS))


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"concurrency": 0}, "concurrency must be"),
        ({"in_flight": "many"}, "in_flight must be"),
        ({"concurrency": 5, "in_flight": 2}, r"in_flight must be at least concurrency \(5\), not 2"),
        ({"on_error": KeyError}, "on_error must be"),
        ({"handle": lambda event, db: None}, r"handle must take \(event\)"),
    ],
)
async def test_invalid_arguments_are_refused(conn, seen, options, complaint):
    with pytest.raises(InvalidArgument, match=complaint):
        listen(conn, **{"handle": seen} | options)
