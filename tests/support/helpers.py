"""Helpers for tests of several folders."""

from trio_extreme import NewEvent


def new_events(count, first=0):
    """Return events whose data counts up from `first`."""
    return [NewEvent("happened", str(number).encode()) for number in range(first, first + count)]


def assert_nothing_left(conn):
    """No request waits and no subscription is open, so no correlation id is in use."""
    now = conn.statistics()
    assert (now.in_flight, now.waiting, now.queued_bytes, now.subscriptions) == (0, 0, 0, ()), now
