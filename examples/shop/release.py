"""The release step. It builds the read model while the old replicas serve."""

import asyncio
import sys

from trio_extreme import DeadLetterEntry, ListenerState, aio

from . import events, reports
from .settings import conn


def check_version() -> None:
    reports.VERSION.check_sources([events.__file__, reports.__file__], checksum="ab3a1b84637b")


async def build(listener: aio.Listener) -> list[DeadLetterEntry]:
    async with asyncio.timeout(3600), conn, aio.run_listeners(listener, start_timeout=30):
        await listener.catch_up()
        if listener.status.state is ListenerState.WAITING:
            return []  # Replicas already run this version, so its dead letters must not block their fix.
        return await listener.dead_letters()


if __name__ == "__main__":
    check_version()
    if asyncio.run(build(reports.make_listener(conn))):
        sys.exit(f"{reports.VERSION.schema} has dead letters")
