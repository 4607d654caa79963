"""Helpers for tests that also run against a real server. Without `--server`, they change nothing."""

from contextlib import contextmanager
from uuid import uuid4

import trio

TIMEOUT = 90
"""Seconds for one test. On the real clock, a test that waits for the wrong thing would never end."""

# Not a context variable, because pytest-trio runs a test in another context than its plain fixtures.
_prefix = ""


@contextmanager
def unique_names():
    global _prefix  # noqa: PLW0603 - see its definition
    _prefix = f"test_{uuid4().hex[:12]}_"
    try:
        yield
    finally:
        _prefix = ""


def unique(name):
    """Return a name that only the running test uses. A name that is unique already is returned unchanged."""
    return name if _prefix in name or name == "$all" else _prefix + name


def is_real():
    return bool(_prefix)


@contextmanager
def promptly(seconds=0.01):
    """Fail if the block waits for a timer. A real server needs time for its work, so it gets more."""
    with trio.fail_after(10 if is_real() else seconds):
        yield


async def wait_for_recreation():
    """Give a real server the time to recreate a soft-deleted stream. Until then, its events and metadata are stale."""
    await trio.sleep(1 if is_real() else 0)


async def run_with_timeout(test):
    with trio.fail_after(TIMEOUT):
        await test()
