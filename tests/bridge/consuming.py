"""A persistent subscription with five events, and ways to interrupt its consumer."""

import asyncio
import signal

import pytest

from tests.bridge.using import PATIENCE, write

ALL_FIVE = [0, 1, 2, 3, 4]


@pytest.fixture
def settings(settings):
    write(settings, 5, group=True)
    return settings


@pytest.fixture
def ctrl_c():
    """Python's own handler, which a process that was started in the background lacks."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield lambda: signal.raise_signal(signal.SIGINT)
    assert signal.signal(signal.SIGINT, before) is signal.default_int_handler


def consume(conn, **options):
    return conn.subscribe_persistent("people", "group", **options)


async def interrupt(limit):
    limit.reschedule(0)
    await asyncio.sleep(PATIENCE)
