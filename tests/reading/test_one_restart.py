"""One restart of the server is one `Reconnected`, which comes when the server is back."""

import pytest
import trio

from tests.support.scavenged import typed
from trio_extreme import CaughtUp, Filter, Reconnected, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.slow

DOWN = 3
SUBSCRIPTIONS = {
    "stream": lambda conn: conn.subscribe("s"),
    "all": lambda conn: conn.subscribe_all(),
    "filter": lambda conn: conn.subscribe_all(filter=Filter.by_stream("s")),
}


@pytest.mark.parametrize("kind", SUBSCRIPTIONS)
@pytest.mark.parametrize("graceful", [False, True])
@pytest.mark.parametrize("server", ["23.10 tcp", "22.10 grpc", "26.1 grpc", "22.10 proxy", "26.1 proxy"])
async def test_a_restart_is_reported_once(server, graceful, kind, autojump_clock):
    version, route = server.split()
    async with open_node(port=None, version=version) as node:
        settings = node.settings if route == "tcp" else node.settings.replace(grpc=True, port=node.http_port)
        connect = node.faults.proxy().connect if route == "proxy" else node.connect
        async with open_connection(settings, connect=connect) as conn, SUBSCRIPTIONS[kind](conn) as events:
            await conn.append("s", typed("a"))
            with trio.move_on_after(2):
                async for _ in events.with_notices():
                    pass
            node.faults.restart(down=DOWN, graceful=graceful)
            began, notices = trio.current_time(), []
            with trio.move_on_after(30):
                async for item in events.with_notices():
                    if isinstance(item, Reconnected | CaughtUp):
                        notices.append((type(item), trio.current_time() - began >= DOWN))  # noqa: PERF401 - it is cancelled
            assert notices == [(Reconnected, True), (CaughtUp, True)]
