"""Dead letters after the rollback of a release, and after the restore of a database."""

import asyncio
import logging
from dataclasses import dataclass

import pytest
import trio

from tests.support.listening import running
from tests.support.two_replicas import postgres_service, service
from trio_extreme import DeadLetter, EventTypes, Handlers, NewEvent, SqliteCheckpoints, aio
from trio_extreme.telemetry import instrument

__all__ = ["postgres_service", "service"]

BACK_UP = "CREATE TABLE backup AS SELECT * FROM trio_extreme_dead_letters"
RESTORE = "INSERT INTO trio_extreme_dead_letters SELECT * FROM backup"


@dataclass
class Paid:
    pass


async def fail(event, db):
    raise KeyError


async def accept(event, db):
    pass


def handling(type_, types=None, function=accept):
    handlers = Handlers(types)
    handlers.on(type_)(function)
    return handlers


class OwnCall(Handlers):
    async def __call__(self, event, db):
        pass


class OwnDecode(EventTypes):
    def decode(self, event):
        return Paid()


async def warned_types(service, caplog, before, after, **options):
    """Return the type in each warning of the release that drains the dead letters of the release before."""
    for number in range(12):
        await service.conn.append(f"account-{number}", NewEvent.json(["Paid", "Refunded"][number % 2], {}))
    async with running(listener := service.listener(before, **options)):
        await service.catch_up(listener)
    assert await listener.dead_letters()
    caplog.clear()
    async with running(listener := service.listener(after, **options)):
        await service.until_whole(listener)
    dropped = [record for record in caplog.records if "has no function" in record.msg]
    return sorted(record.args[1] for record in dropped if record.levelno == logging.WARNING)


@pytest.mark.parametrize("batch", [None, 5])
@pytest.mark.parametrize(
    ("handler", "types"),
    [
        (Handlers(), ["Paid", "Refunded"]),
        (handling("Paid"), ["Refunded"]),
        (Handlers.all(Handlers(), handling("Paid")), ["Refunded"]),
        (handling("Paid", function=Handlers()), ["Paid", "Refunded"]),
        (accept, []),
        (OwnCall(), []),
        (handling(Paid, OwnDecode(Paid)), []),
    ],
    ids=["none", "one", "combined", "nested", "function", "own call", "own decode"],
)
async def test_each_type_without_a_function_gets_one_warning(service, caplog, handler, types, batch):
    assert await warned_types(service, caplog, fail, handler, batch=batch) == types


async def test_traced_handlers_get_the_warning(service, caplog):
    assert await warned_types(service, caplog, fail, instrument(service.conn).traced(handling("Paid"))) == ["Refunded"]


@pytest.mark.slow
def test_a_listener_under_asyncio_gets_the_warning(event_store_server, path, caplog):
    async def main():
        async with aio.open_connection(event_store_server.connection_string) as conn:
            await conn.append("account-1", NewEvent("Refunded"))
            for handler in (fail, Handlers.all(handling("Paid"), Handlers())):
                store = SqliteCheckpoints(path)
                listener = aio.Listener(conn, "account-1", handler, checkpoints=store, on_error=DeadLetter())
                async with aio.run_listeners(listener) as listeners:
                    await listeners.settle()

    asyncio.run(main())
    assert caplog.text.count("has no function for the type 'Refunded'") == 1


async def test_declaring_an_unknown_type_is_no_rollback(service, caplog):
    before = Handlers(EventTypes(Paid), strict=True)
    after = Handlers(EventTypes(Paid, ignore=["Refunded"]), strict=True)
    assert await warned_types(service, caplog, before, after) == []


@pytest.mark.slow
@pytest.mark.postgres
async def test_partitions_share_the_warnings(mock_clock, postgres_service, caplog):
    assert await warned_types(postgres_service, caplog, fail, Handlers(), partitions=4) == ["Paid", "Refunded"]


async def check_restore(service, seconds, **options):
    service.bad = {(f"account-{account}", 0) for account in "abc"}
    async with service.deployed(**options) as listener:
        await service.write(rounds=1)
        await service.catch_up(listener)
        await trio.sleep(0.5)
        service.query(BACK_UP)
        await service.listener(**options).discard_dead_letters(await listener.dead_letters())
        await trio.sleep(seconds)
        service.failures.clear()
        service.query(RESTORE)
        await trio.sleep(2.5)
        assert {failure[1:] for failure in service.failures} == service.bad
        assert len(set(service.failures)) == len(service.failures), "only the partition of a key retries it"
        await service.write(rounds=1)
        await service.catch_up(listener)
        assert service.booked() == {}
        service.bad.clear()
        await service.until_whole(listener)


@pytest.mark.parametrize("seconds", [1, 10], ids=["between two polls", "later"])
async def test_restored_entries_block_their_keys_and_are_retried(service, seconds):
    await check_restore(service, seconds)


@pytest.mark.slow
@pytest.mark.postgres
async def test_restored_entries_are_retried_by_their_partitions(mock_clock, postgres_service):
    await check_restore(postgres_service, 5, partitions=4)


async def test_a_restored_entry_after_the_checkpoint_is_not_retried(service):
    service.bad = {("account-a", 1)}
    await service.work()
    service.query(BACK_UP)
    service.query("UPDATE backup SET listener = 'new'")
    async with running(listener := service.listener(stream="empty", name="new")):
        service.query(RESTORE)
        await trio.sleep(10)
        assert listener.status.last_error is None
