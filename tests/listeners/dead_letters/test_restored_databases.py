"""Dead letters after the restore of a database."""

import pytest
import trio

from tests.support.listening import running
from tests.support.two_replicas import postgres_service, service

__all__ = ["postgres_service", "service"]

BACK_UP = "CREATE TABLE backup AS SELECT * FROM trio_extreme_dead_letters"
RESTORE = "INSERT INTO trio_extreme_dead_letters SELECT * FROM backup"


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
