"""Over TCP, an operator's update reads the settings from the default web port only if that is the same server's."""

import pytest
import trio

from tests.support.apis import each_api
from tests.support.group_users import shown_settings
from trio_extreme import InvalidArgument, PersistentSettings, Settings, blocking, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.testing.threaded import serve_event_store

OWN = PersistentSettings(start_from=0, message_timeout=300)
OTHER = PersistentSettings(start_from=0, message_timeout=5)
CHANGE = PersistentSettings(read_batch_size=15)


@each_api
@pytest.mark.parametrize("call", ["update_persistent", "ensure_persistent"])
def test_the_settings_of_another_server_are_not_taken(face, call):
    async def connect(_, port):
        """The old server has the default TCP port, and the new one the default web port."""
        real = {Settings.port: old.settings.port, Settings.http_port: new.settings.http_port}[port]
        return await trio.open_tcp_stream("127.0.0.1", real)

    async def update():
        settings = Settings(host="127.0.0.1", username="ops", password="changeit")
        options = {"update": True} if call == "ensure_persistent" else {}
        async with face.block(face.module.open_connection(settings, connect=connect)) as conn:
            with pytest.raises(InvalidArgument, match="may be another server; set http_port"):
                await face.do(getattr(conn, call)("orders", "g", CHANGE, **options))

    with serve_event_store(version="5.0", insecure=False) as old, serve_event_store(version="26.1") as new:
        for server, settings in ((old, OWN), (new, OTHER)):
            with blocking.open_connection(server.settings) as conn:
                conn.create_persistent("orders", "g", settings)
        face.run(update())
        with blocking.open_admin(old.settings) as admin:
            assert admin.group("orders", "g").settings == OWN


@pytest.mark.parametrize("version", ["5.0", "23.10"])
@pytest.mark.parametrize("is_starting", [False, True])
async def test_the_default_port_of_the_same_server_is_used(version, is_starting, autojump_clock):
    async with open_node(port=None, version=version) as node:
        settings = node.settings.replace(username="ops")
        assert (settings.port, settings.http_port) == (Settings.port, Settings.http_port)
        async with open_connection(settings, connect=node.connect) as conn:
            await conn.create_persistent("orders", "g", OWN)
            if is_starting:
                node.faults.starting(refusing=0)
            await conn.update_persistent("orders", "g", CHANGE)
        assert await shown_settings(node, "orders") == OWN.replace(read_batch_size=15)
