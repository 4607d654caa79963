"""Starts the service, and stops it on SIGTERM or Ctrl-C.

TRIO_EXTREME_URL names a server; without it, an embedded node keeps the events in events.db.
That node emulates an old server, which cannot filter events and so causes a harmless warning.
DATABASE_URL names a PostgreSQL database; without it, SQLite keeps the read model in balances.db.
BIND is the address to listen on.
"""

import logging
import os
import signal
from contextlib import AsyncExitStack
from typing import Any

import trio
from hypercorn.config import Config
from hypercorn.trio import serve

from trio_extreme import Settings, open_connection, run_listeners
from trio_extreme.embedded import open_node

from .balances import Balances
from .web import make_app


async def wait_for_signal() -> None:
    """Return on SIGTERM or Ctrl-C."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        await anext(signals)


async def main() -> None:
    """Serve requests and keep the read model up to date, until a signal comes."""
    config = Config.from_mapping(bind=os.environ.get("BIND", "127.0.0.1:8000"), graceful_timeout=8)
    config.errorlog = logging.getLogger("hypercorn")
    async with AsyncExitStack() as stack:
        if os.environ.get("TRIO_EXTREME_URL"):
            server = Settings.from_env()
        else:
            server = (await stack.enter_async_context(open_node(path="events.db"))).settings
        conn = await stack.enter_async_context(open_connection(server))
        balances = Balances(conn, os.environ.get("DATABASE_URL") or "balances.db")
        async with run_listeners(balances.listener) as running:
            app: Any = make_app(conn, balances, running)
            await serve(app, config, shutdown_trigger=wait_for_signal)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
    trio.run(main)
