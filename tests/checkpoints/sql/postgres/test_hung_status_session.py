"""A status session that gets no answer is reported and replaced, although the server still lists it."""

import pytest

from tests.support.driver_fixtures import settings
from tests.support.postgres_relay import relaying
from tests.support.status_service import each_store, in_its_api, one_store, service
from trio_extreme.checkpoints import status_session
from trio_extreme.listeners.service import publishing

__all__ = ["service", "settings"]

pytestmark = [pytest.mark.postgres, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _short_times(service, monkeypatch):
    monkeypatch.setattr(status_session, "_ANSWER_TIME", 2)
    monkeypatch.setattr(publishing, "INTERVAL", 1)


@each_store
@in_its_api
async def test_a_write_that_hangs_is_repeated_on_a_new_session(service):
    with relaying(service.dsn) as relay:
        async with service.running(service.versions("ab", relay.dsn)):
            await service.until_all("ab", "live")
            # A driver may have prepared the statement, so this looks for its parameter.
            relay.swallowed = b'"paused"'
            await service.pause("ab")
            await service.until_all("ab", "paused")
            assert relay.swallowed is None
    assert any("the session for the statuses got no answer within 2 s" in each for each in service.warnings)


@one_store
@in_its_api
async def test_a_session_that_hangs_while_it_is_prepared_is_replaced(service, monkeypatch):
    async def hang_once(session):
        monkeypatch.setattr(status_session._Session, "_prepare_driver", prepare)
        relay.swallowed = b"never answered"
        await session.connection.run(session.connection.execute, "SELECT 'never answered'")

    prepare = status_session._Session._prepare_driver
    monkeypatch.setattr(status_session._Session, "_prepare_driver", hang_once)
    with relaying(service.dsn) as relay:
        async with service.running({"a": service.login(relay.dsn)(schema="a_v1", timeout=4)}):
            await service.until_all("a", "live")
    assert any("the session for the statuses got no answer within 6 s" in each for each in service.warnings)
