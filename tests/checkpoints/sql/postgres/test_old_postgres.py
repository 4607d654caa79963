"""A PostgreSQL that is too old is rejected with the version that the stores need."""

import pytest

from tests.support.driver_fixtures import settings
from tests.support.drivers import each_driver, handlers_of, inserting
from tests.support.postgres_relay import Relay, _chunks, relaying
from trio_extreme import CheckpointError

__all__ = ["settings"]

pytestmark = pytest.mark.postgres


class OldServer(Relay):
    """Rewrites requests, so that the server lacks a parameter of version 14, and reports version 12."""

    def carry(self, client, server):
        version = b"current_setting('server_version_num')"
        for source, data in _chunks(client, server):
            if source is client:
                request = data.replace(b"idle_session_timeout", b"idle_session_unknown")
                server.sendall(request.replace(version, b"'120022'".ljust(len(version))))
            else:
                client.sendall(data)


@each_driver(["own-blocking", "asyncpg", "psycopg2", "django"])
def test_a_listener_ends_with_both_versions(driver, settings, dsn):
    async def listen():
        async with face.block(face.module.open_connection(settings)) as conn:
            listener = face.module.Listener(conn, "people", handlers, checkpoints=driver.store(relay.dsn))
            with pytest.raises(CheckpointError, match="has version 12, and the store needs PostgreSQL 14 or later"):
                await face.do(listener.run())

    face = driver.face
    handlers = handlers_of(driver, inserting(driver))
    with relaying(dsn, OldServer()) as relay:
        face.run(listen())
