"""A handler waits for another listener with `reached`, and that listener ends first."""

from contextlib import suppress

import pytest
import trio

from tests.support.bridge_apis import until
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.own_stores import in_shops, shop
from trio_extreme import (
    START,
    DeadLetter,
    DropReason,
    FanoutListener,
    GroupListener,
    Handlers,
    MemoryCheckpoints,
    Park,
    PersistentSettings,
    PostgresCheckpoints,
    Retry,
    Skip,
    SqliteCheckpoints,
    SubscriptionDropped,
    open_connection,
    run_listeners,
)
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.embedded import open_node

__all__ = ["shop"]

LEFT = SubscriptionDropped("the other listener has ended", DropReason.LEFT)
DROPPED = SubscriptionDropped("ended by the server", DropReason.OTHER)


class Service:
    """A slow table, and a mailer that waits for it."""

    def __init__(self, conn):
        self.conn = conn
        self.mails = set()
        self.rows = Seen(seconds=lambda event: 1)
        self.store = MemoryCheckpoints()
        self.table = listen(conn, self.rows, name="table", checkpoints=self.store)

    async def send_mail(self, event):
        await self.table.reached(event.number)
        self.mails.add(event.number)

    async def send_mail_in_nursery(self, event):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.table.reached, event.number)
            nursery.start_soon(self.table.reached, event.number)
        self.mails.add(event.number)

    def mailer(self, handle=None, **options):
        handlers = Handlers()
        handlers.otherwise(handle or self.send_mail)
        return listen(self.conn, handlers, name="mailer", checkpoints=self.store, **options)


@pytest.fixture
def service(conn):
    return Service(conn)


@pytest.mark.parametrize("policy", [None, Skip(), Park("parked"), Retry()], ids=repr)
async def test_a_graceful_stop_applies_no_policy(conn, service, policy, caplog):
    await conn.append("people", new_events(5))
    service.store = MemoryCheckpoints()
    await service.store.store("mailer", "2@people")
    mailer = service.mailer(on_error=policy)
    async with run_listeners(service.table, mailer):
        await trio.sleep(0.5)
    assert (service.mails, mailer.status.errors, caplog.text) == (set(), 0, "")
    async with run_listeners(service.table, mailer) as listeners:
        await listeners.settle()
    assert service.mails == {3, 4}


@pytest.mark.parametrize("options", [{}, {"batch": 10}, {"concurrency": 4}], ids=repr)
@pytest.mark.parametrize("handler", ["send_mail", "send_mail_in_nursery"])
async def test_the_failure_of_the_other_listener_skips_no_event(conn, service, handler, options):
    await conn.append("people", new_events(8))
    service.rows.errors[1] = [KeyError()]
    mailer = service.mailer(getattr(service, handler), on_error=Skip(), **options)
    with pytest.raises(KeyError):
        async with run_listeners(service.table, mailer) as listeners:
            await listeners.wait()
    async with run_listeners(service.table, mailer) as listeners:
        await listeners.settle()
    assert service.mails == set(range(8))


async def test_a_group_gets_the_event_back(conn, service, caplog):
    await conn.append("people", new_events(4))
    await conn.create_persistent("people", "mailer", PersistentSettings(start_from=START))
    service.rows.errors[1] = [KeyError()]
    mailer = GroupListener(conn, "people", "mailer", service.send_mail, on_error=Skip())
    with suppress(KeyError):
        async with run_listeners(service.table, mailer) as listeners:
            await listeners.wait()
    assert (service.mails, caplog.text) == ({0}, "")
    async with run_listeners(service.table, mailer):
        await trio.sleep(10)
    assert service.mails == set(range(4))


@pytest.mark.parametrize(
    ("error", "stop_after", "is_skipped"),
    [
        (LEFT, 0.9, False),
        (LEFT, 1.1, True),
        (ExceptionGroup("", [LEFT, ExceptionGroup("", [LEFT])]), 0.9, False),
        (ExceptionGroup("", [LEFT, KeyError()]), 0.1, True),
        (DROPPED, 0.1, True),
    ],
    ids=["in time", "too late", "nested", "mixed", "other reason"],
)
async def test_only_that_error_waits_for_the_stop_and_only_for_a_second(conn, error, stop_after, is_skipped):
    async def handle(event):
        has_failed.set()
        raise error

    has_failed = trio.Event()
    await conn.append("people", new_events(1))
    async with run_listeners(listener := listen(conn, handle, on_error=Skip())):
        await has_failed.wait()
        await trio.sleep(stop_after)
        stopped_at = trio.current_time()
    assert trio.current_time() - stopped_at < 0.08
    assert listener.status.place == (0 if is_skipped else None)


async def test_without_a_stop_the_error_ends_the_listener(conn, seen):
    await conn.append("people", new_events(1))
    seen.errors[0] = [LEFT]
    with pytest.raises(SubscriptionDropped):
        await listen(conn, seen).run()


@pytest.mark.parametrize("options", [{}, {"concurrency": 4}], ids=repr)
async def test_a_pause_is_no_stop_and_repeats_no_event(conn, seen, options):
    await conn.append("people", new_events(4))
    seen.errors[0] = [LEFT]
    async with running(listener := listen(conn, seen, on_error=Skip(), **options)):
        await trio.sleep(0.5)
        await listener.pause()
        listener.resume()
        await listener.reached(3)
    assert sorted(seen.checkpoints) == [1, 2, 3]


async def test_the_stop_of_a_fanout_listener_that_waits_for_another_raises_nothing(conn, service):
    await conn.append("people", new_events(5))
    async with run_listeners(service.table, FanoutListener(conn, "people", service.send_mail)):
        await conn.append("people", new_events(1))
        await trio.sleep(0.5)
    assert service.mails == set()


async def test_without_a_stop_the_error_ends_a_fanout_listener(conn, seen):
    seen.errors[0] = [LEFT]
    with pytest.raises(SubscriptionDropped):  # noqa: PT012 - the block raises it
        async with run_listeners(FanoutListener(conn, "people", seen)):
            await conn.append("people", new_events(1))
            await trio.sleep(2)


async def test_a_stop_does_not_replace_the_error_of_a_dead_letter(conn, seen, path, caplog):
    await conn.append("people", new_events(1))
    seen.errors[0] = [KeyError(), LEFT]
    listener = listen(conn, seen, checkpoints=SqliteCheckpoints(path, run_sync=run_inline), on_error=DeadLetter())
    async with run_listeners(listener):
        while seen.errors[0]:  # noqa: ASYNC110 - the retry has no event
            await trio.sleep(0.1)
    assert "SubscriptionDropped" not in caplog.text
    assert [entry.error for entry in await listener.dead_letters()] == ["KeyError"]


async def stop_while_waiting(shop, caplog, **options):
    """Stop a service whose mailer waits for a paused table, and start it again."""

    async def ignore(event):
        pass

    async def send_mail(event, db):
        calls.append(event)
        await face.do(table.reached(event.number))
        db.defer(shop.insert, [event.number])

    face = shop.face
    calls = []
    written = shop.append(3)
    async with face.block(face.module.open_connection(shop.settings)) as conn:
        for is_paused in True, False:
            table = face.module.Listener(
                conn, "people", face.function(ignore), name="table", checkpoints=MemoryCheckpoints(), paused=is_paused
            )
            mailer = face.module.Listener(conn, "people", shop.handlers(send_mail), checkpoints=shop.store(), **options)
            async with face.block(face.module.run_listeners(table, mailer)):
                await (until(face, lambda: calls) if is_paused else face.do(mailer.reached(written)))
    assert (shop.model.rows(), caplog.text) == ([0, 1, 2], "")


@pytest.mark.parametrize("options", [{"on_error": Skip()}, {"on_error": DeadLetter(), "batch": 10}], ids=repr)
@in_shops(stores=["sqlite"])
async def test_a_stop_loses_no_event_in_any_api(shop, options, caplog):
    await stop_while_waiting(shop, caplog, **options)


@pytest.mark.parametrize("options", [{"on_error": Skip()}, {"on_error": DeadLetter(), "batch": 10}], ids=repr)
@in_shops(["aio"], ["postgres"])
async def test_a_stop_loses_no_event_of_a_partition(shop, options, caplog):
    await stop_while_waiting(shop, caplog, partitions=2, **options)


@pytest.mark.postgres
async def test_without_a_stop_a_partition_applies_its_policy(dsn, seen):
    seen.errors[0] = [LEFT]
    async with (
        open_node(port=None, version="26.1") as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.append("people", new_events(2))
        listener = listen(conn, seen, checkpoints=PostgresCheckpoints(dsn), partitions=2, on_error=Skip())
        async with running(listener):
            await listener.reached(1)
    assert (seen.checkpoints, listener.status.errors) == ([1], 1)
