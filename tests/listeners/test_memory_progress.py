"""`MemoryCheckpoints` makes a text only when it is loaded, and still has the checkpoint of each handled event."""

import gc
import pickle

import pytest

from tests.support.helpers import new_events
from tests.support.listening import listen, running
from trio_extreme import STOP, Event, Listener, MemoryCheckpoints
from trio_extreme.reading.event_refs import EventRef

pytestmark = pytest.mark.usefixtures("autojump_clock")


@pytest.fixture
async def texts(conn):
    events = new_events(20)
    await conn.append("people", events)
    return [f"{number}@people;{number}={event.id}" for number, event in enumerate(events)]


@pytest.mark.parametrize("ending", [STOP, KeyError])
async def test_load_returns_the_checkpoint_of_the_last_handled_event(conn, texts, ending):
    async def handle(event):
        loaded.append(await store.load("people"))
        if event.number == 15 and ending is KeyError:
            raise KeyError
        return STOP if event.number == 15 else None

    loaded, store = [], MemoryCheckpoints()
    try:
        await listen(conn, handle, checkpoints=store).run()
    except KeyError:
        assert ending is KeyError
    assert (loaded, await store.load("people")) == ([None, *texts[:15]], texts[14])


async def test_a_list_needs_one_text_and_its_events_are_not_kept(conn, texts, monkeypatch):
    async def handle(_):
        pass

    made, original, store = [], EventRef.__str__, MemoryCheckpoints()
    monkeypatch.setattr(EventRef, "__str__", lambda event_ref: made.append(event_ref) or original(event_ref))
    async with running(listener := listen(conn, handle, checkpoints=store)):
        await listener.reached(19)
        assert (await store.load("people"), len(made) <= 2) == (texts[-1], True)
    assert not [each for each in gc.get_referents(vars(listener._runner.progress)) if isinstance(each, Event)]


@pytest.mark.parametrize("by", ["subclass", "attribute"])
async def test_a_replaced_method_gets_each_checkpoint(conn, texts, by):
    class Spy(MemoryCheckpoints):
        async def store(self, name, checkpoint):
            stored.append(checkpoint)

    async def handle(_):
        pass

    stored, store = [], Spy() if by == "subclass" else MemoryCheckpoints()
    if by == "attribute":
        store.store = Spy().store
    async with running(listener := listen(conn, handle, checkpoints=store)):
        await listener.reached(19)
    assert stored == texts


async def test_a_pickle_during_a_list_has_the_last_handled_event(conn, texts):
    async def handle(event):
        if event.number == 10:
            pickles.append(pickle.dumps(store))
            return STOP
        return None

    pickles, store = [], MemoryCheckpoints()
    await Listener(conn, "people", handle, checkpoints=store).run()
    assert await pickle.loads(pickles[0]).load("people") == texts[9]  # noqa: S301 - our own bytes
