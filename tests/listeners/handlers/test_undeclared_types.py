"""An overridden `decode` fails for a type that its `EventTypes` do not contain: an envelope, or another program's."""

import logging
import pickle
from dataclasses import dataclass
from math import inf

import pytest
import trio

from tests.bridge.using import AIO, BLOCKING, in_face
from tests.checkpoints.models import until
from tests.sessions.steps import always_both_protocols
from tests.support.listening import listen, running
from trio_extreme import (
    START,
    STOP,
    DeadLetter,
    EventTypes,
    GroupListener,
    Handlers,
    MemoryCheckpoints,
    NewEvent,
    Park,
    PersistentSettings,
    Retry,
    SqliteCheckpoints,
    Stop,
)
from trio_extreme.testing import recorded, serve_event_store


@dataclass
class Paid:
    cents: int


class Envelopes(EventTypes):
    """Opens any event that has a known key."""

    def __init__(self):
        super().__init__(Paid)
        self.keys = {"old"}
        self.calls = 0

    def decode(self, event):
        self.calls += 1
        if event.type == "Paid":
            return super().decode(event)
        if event.json()["key"] not in self.keys:
            raise KeyError("the card 4111")
        return Paid(event.json()["cents"])


class Declared(Envelopes):
    def __contains__(self, name):
        return name == "Sealed" or super().__contains__(name)


def sealed(key, cents):
    return NewEvent.json("Sealed", {"key": key, "cents": cents})


def foreign(name="Viewed"):
    return NewEvent.json(name, {})


def booking(types):
    handlers = Handlers(types)
    booked = []

    @handlers.on(Paid)
    async def book(event, *_):
        booked.append(event.body.cents)

    return handlers, booked


def logged(caplog, level):
    return [record.getMessage() for record in caplog.records if record.levelno == level]


def wrapped(handlers):
    async def handle(given):
        await handlers(given)

    return handle


ARRANGEMENTS = {
    "plain": (lambda handlers: handlers, {}),
    "batch": (lambda handlers: handlers, {"batch": 10}),
    "concurrency": (lambda handlers: handlers, {"concurrency": 4, "key": lambda event: event.stream}),
    "wrapped": (wrapped, {}),
}


@always_both_protocols
@pytest.mark.parametrize("arrangement", ARRANGEMENTS)
@pytest.mark.parametrize("keys", [("old", "new", "old"), ("new", "old", "old")], ids=["decoded before", "first"])
async def test_retry_waits_for_the_key_of_an_envelope(conn, caplog, arrangement, keys):
    wrap, options = ARRANGEMENTS[arrangement]
    handlers, booked = booking(types := Envelopes())
    written = await conn.append("people", [sealed(key, cents) for cents, key in enumerate(keys)])
    async with running(listener := listen(conn, wrap(handlers), on_error=Retry(10), **options)):
        await trio.sleep(1)
        types.keys.add("new")
        await listener.reached(written)
    assert (booked, logged(caplog, logging.ERROR)) == ([0, 1, 2], [])
    assert caplog.text.count("To make the type safe, declare it: override __contains__") == 1


@pytest.mark.parametrize(("cls", "keys"), [(Envelopes, ["old", "new"]), (Declared, ["new"])])
async def test_errors_for_a_decoded_or_declared_type_are_the_handlers(conn, caplog, cls, keys):
    await conn.append("people", [sealed(key, 1) for key in keys])
    with pytest.raises(KeyError):
        await listen(conn, booking(cls())[0], on_error=Retry(2)).run()
    assert ("declare it" in caplog.text) == (cls is Envelopes)


@pytest.mark.parametrize("arrangement", ARRANGEMENTS)
@pytest.mark.parametrize(
    "policy", [None, Stop(), Park("parked"), Retry(2), Retry(2, then=Stop()), Retry(2, then=Park("parked"))], ids=repr
)
async def test_a_foreign_type_is_retried_once_and_never_parked_or_stopped_at(conn, caplog, policy, arrangement):
    wrap, options = ARRANGEMENTS[arrangement]
    handlers, booked = booking(types := Envelopes())
    written = await conn.append("people", [*[foreign() for _ in range(100)], foreign("Left"), NewEvent.of(Paid(5))])
    async with running(listener := listen(conn, wrap(handlers), on_error=policy, **options)):
        await listener.reached(written)
    assert (booked, await conn.last_number("parked")) == ([5], None)
    assert types.calls == 102 + (4 if isinstance(policy, Retry) else 0)
    assert isinstance(listener.status.last_error, KeyError)
    first, second = logged(caplog, logging.ERROR)
    assert "raised KeyError for event 0 of stream 'people', so its type 'Viewed'" in first
    assert "override __contains__" in second
    assert "4111" not in caplog.text


async def test_a_list_with_several_foreign_types_does_not_stop_the_listener(conn):
    handlers, booked = booking(Envelopes())
    written = await conn.append("people", [foreign("A"), foreign("B"), foreign("C"), NewEvent.of(Paid(5))])
    async with running(listener := listen(conn, wrapped(handlers), on_error=Retry(1), batch=10)):
        await listener.reached(written)
    assert booked == [5]


async def test_the_warning_says_that_events_were_skipped_before(conn, caplog):
    handlers, booked = booking(Envelopes())
    written = await conn.append("people", [sealed("new", 1), sealed("old", 2)])
    async with running(listener := listen(conn, handlers)):
        await listener.reached(written)
    assert booked == [2]
    assert "Earlier events of this type have been skipped" in logged(caplog, logging.WARNING)[0]


async def test_each_listener_of_the_same_handlers_has_its_own_retries(conn):
    handlers, booked = booking(types := Envelopes())
    written = await conn.append("people", sealed("new", 1))
    async with running(listener := listen(conn, handlers)):
        await listener.reached(written)
    async with running(listener := listen(conn, handlers, on_error=Retry(10))):
        await trio.sleep(1)
        types.keys.add("new")
        await listener.reached(written)
    assert booked == [1]


async def test_outside_a_listener_a_foreign_event_is_skipped_at_once(conn):
    handlers, _ = booking(Envelopes())
    async with running(listen(conn, handlers, on_error=Retry())):
        await handlers(recorded("Viewed", {}))
    with pytest.raises(ZeroDivisionError), trio.fail_after(60):  # noqa: PT012 - the listener runs in this task
        await conn.append("other", NewEvent("Born"))
        await listen(conn, lambda _: 1 / 0, "other", on_error=Retry(1)).run()
    await handlers(recorded("Left", {}))


async def test_the_names_that_are_remembered_are_limited(conn, caplog, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.handlers.undeclared_types._MAX_NAMES", 3)
    handlers, booked = booking(types := Envelopes())
    own = [NewEvent.json(f"Own{number}", {"key": "old", "cents": 1}) for number in range(5)]
    written = await conn.append("people", [*[foreign(f"Other{number}") for number in range(5)], *own])
    async with running(listener := listen(conn, handlers, on_error=Retry(1))):
        await listener.reached(written)
    assert (len(booked), types.calls, len(logged(caplog, logging.ERROR))) == (5, 13, 3)
    assert caplog.text.count("To make the type safe") == 3


async def test_handlers_that_have_met_such_types_can_be_pickled():
    handlers = Handlers(Envelopes())
    await handlers(recorded("Viewed", {}))
    await pickle.loads(pickle.dumps(handlers))(recorded("Viewed", {}))  # noqa: S301 - our own


@always_both_protocols
async def test_a_group_listener_retries_an_envelope_and_parks_no_foreign_event(conn):
    handlers, booked = booking(types := Envelopes())
    await conn.append("people", [sealed("new", 1), foreign(), NewEvent.of(Paid(2))])
    await conn.create_persistent("people", "group", PersistentSettings(start_from=START))
    async with running(listener := GroupListener(conn, "people", "group", handlers)):
        await trio.sleep(0.2)
        types.keys.add("new")
        await trio.sleep(5)
    assert (booked, listener.status.handled) == ([1, 2], 3)
    assert await conn.last_number("$persistentsubscription-people::group-parked") is None


@pytest.mark.parametrize("face", [AIO, BLOCKING], ids=["aio", "blocking"])
@pytest.mark.parametrize("way", ["plain", "batch", "wrapped"])
@in_face
async def test_the_other_apis_do_the_same(face, way):
    class Late(Envelopes):
        def decode(self, event):
            self.keys |= {"new"} if self.calls == 2 else set()
            return super().decode(event)

    async def book(event):
        booked.append(event.body.cents)
        return None if event.body.cents else STOP

    async def handle(event):
        return await face.do(handlers(event))

    booked = []
    handlers = face.module.Handlers(Late())
    handlers.on(Paid)(face.function(book))
    options = {"checkpoints": MemoryCheckpoints(), "on_error": Retry(3, 0.001), "batch": 9 if way == "batch" else None}
    with serve_event_store() as server:
        async with face.block(face.module.open_connection(server.settings)) as conn:
            await face.do(conn.append("people", [sealed("new", 1), foreign(), sealed("old", 0)]))
            given = face.function(handle) if way == "wrapped" else handlers
            await face.do(face.module.Listener(conn, "people", given, **options).run())
    assert booked == [1, 0]


@pytest.mark.slow
async def test_a_dead_letter_outlasts_a_restart_and_a_foreign_event_behind_it_does_not_block(
    conn, path, autojump_clock
):
    def start(types):
        handlers, booked = booking(types)
        policy = Retry(1, backoff=0, then=DeadLetter())
        return listen(conn, handlers, checkpoints=SqliteCheckpoints(path), on_error=policy), booked

    # The clock must not jump while the listener waits for SQLite.
    autojump_clock.rate, autojump_clock.autojump_threshold = 5, inf
    written = await conn.append("people", [sealed("old", 1), sealed("new", 2), foreign(), NewEvent.of(Paid(3))])
    listener, booked = start(Envelopes())
    async with running(listener):
        await listener.reached(written)
    assert booked == [1]
    listener, booked = start(types := Envelopes())
    async with running(listener):
        await until(lambda: types.calls >= 3)
        assert (booked, len(await listener.dead_letters())) == ([], 3)
        types.keys.add("new")
        await until(lambda: booked == [2, 3])
    assert types.calls == 7


async def test_a_patient_retry_waits_only_about_a_minute_for_a_foreign_type(conn):
    handlers, booked = booking(Envelopes())
    await conn.append("people", [foreign(), NewEvent.of(Paid(5))])
    async with running(listen(conn, handlers, on_error=Retry(1000))):
        await trio.sleep(59)
        assert booked == []
        await trio.sleep(61)
        assert booked == [5]


@pytest.mark.slow
@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_a_transient_error_gets_all_of_a_patient_retry(conn, is_wrapped):
    class Remote(Envelopes):
        def decode(self, event):
            if "new" in self.keys:
                return super().decode(event)
            if is_wrapped:
                raise RuntimeError from ConnectionError()
            raise ConnectionError

    handlers, booked = booking(types := Remote())
    written = await conn.append("people", [sealed("new", 5)])
    async with running(listener := listen(conn, handlers, on_error=Retry(1000))):
        await trio.sleep(300)
        types.keys.add("new")
        await listener.reached(written)
    assert booked == [5]
