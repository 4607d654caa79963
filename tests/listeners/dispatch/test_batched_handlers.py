"""`Handlers` in a listener with `batch=`."""

from dataclasses import dataclass

import pytest

from tests.support.checkpoint_texts import without_id
from tests.support.listening import listen, run_for, running
from tests.support.read_models import SqliteModel
from tests.support.server import promptly, unique
from trio_extreme import ALL, STOP, Handlers, NewEvent, Park, Retry, Stop


@dataclass
class Counted:
    many: int


def counted(count):
    return [NewEvent.of(Counted(number)) for number in range(count)]


class Recorder:
    """Typed handlers that note each call, and its transaction."""

    def __init__(self, model=None, *, failing=(), stop_at=None):
        self.handlers = Handlers()
        self.calls = []
        self.transactions = {}

        @self.handlers.on(Counted)
        async def handle(event, *db):
            self.calls.append(event.body.many)
            if db:
                self.transactions.setdefault(db[0], []).append(event.body.many)
                await model.insert(event, *db)
            if event.body.many in failing:
                raise KeyError
            return STOP if event.body.many == stop_at else None


@pytest.fixture
def model(path):
    return SqliteModel(path)


@pytest.mark.server
async def test_events_share_a_transaction_and_a_live_one_does_not_wait(conn, model):
    recorder = Recorder(model)
    written = await conn.append(unique("people"), [*counted(4), NewEvent("Ignored")])
    listener = listen(conn, recorder.handlers, checkpoints=model.store(), batch=3)
    async with running(listener):
        await listener.reached(written)
        with promptly(0.1):
            await listener.reached(await conn.append(unique("people"), counted(1)))
    assert list(recorder.transactions.values()) == [[0, 1, 2], [3], [0]]
    assert (model.rows(), listener.status.handled) == ([0, 1, 2, 3, 5], 6)


@pytest.mark.server
async def test_only_the_failing_event_is_retried_and_parked(conn, model):
    recorder = Recorder(model, failing=[2])
    await conn.append(unique("people"), [*counted(6), NewEvent.json("Counted", {"many": "some"})])
    on_error = Retry(1, then=Park(unique("parked")))
    await run_for(listener := listen(conn, recorder.handlers, checkpoints=model.store(), batch=9, on_error=on_error))
    assert list(recorder.transactions.values()) == [[0, 1, 2], [0, 1], [2], [2], [3, 4, 5], [3, 4, 5]]
    assert [event.number async for event in conn.read_stream(unique("parked"))] == [2, 6]
    assert (model.rows(), listener.status.handled, without_id(await model.store().load(unique("people")))) == (
        [0, 1, 3, 4, 5],
        7,
        "6@" + unique("people"),
    )


@pytest.mark.parametrize("last", [0, 2, 3])
@pytest.mark.parametrize("ending", ["error", "Stop", "STOP"])
@pytest.mark.server
async def test_a_listener_ends_exactly_before_the_event(conn, model, ending, last):
    recorder = Recorder(model, stop_at=last) if ending == "STOP" else Recorder(model, failing=[last])
    await conn.append(unique("people"), counted(4))
    on_error = Stop() if ending == "Stop" else None
    listener = listen(conn, recorder.handlers, checkpoints=model.store(), batch=9, on_error=on_error)
    if ending == "error":
        with pytest.raises(KeyError):
            await listener.run()
    else:
        await listener.run()
    assert (model.rows(), listener.status.place) == (list(range(last)), last - 1 if last else None)


async def test_a_listener_to_the_log_does_not_get_its_parked_links(conn, model):
    recorder, others = Recorder(model, failing=[1]), []

    @recorder.handlers.otherwise
    async def note(event, db):
        others.append(event.stream)

    await conn.append("people", counted(3))
    await run_for(listen(conn, recorder.handlers, ALL, checkpoints=model.store(), batch=9, on_error=Park("parked")))
    assert (model.rows(), await conn.last_number("parked"), "parked" in others) == ([0, 2], 0, False)


@pytest.mark.server
async def test_without_transactions_no_event_is_handled_twice(conn, store):
    recorder = Recorder(failing=[1], stop_at=7)
    await conn.append(unique("people"), counted(9))
    await listen(conn, recorder.handlers, checkpoints=store, batch=3, on_error=Park(unique("parked"))).run()
    assert (recorder.calls, store.stored) == (list(range(8)), ["2", "5", "6"])


@pytest.mark.server
async def test_a_wrapper_can_pass_a_list_on(conn):
    async def wrapper(events):
        return await recorder.handlers(events)

    recorder = Recorder(stop_at=3)
    await conn.append(unique("people"), counted(5))
    await listen(conn, wrapper, batch=9).run()
    assert recorder.calls == [0, 1, 2, 3]
