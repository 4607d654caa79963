"""Helpers for tests of several folders."""

import logging

from trio_extreme import NewEvent


def new_events(count, first=0):
    """Return events whose data counts up from `first`."""
    return [NewEvent("happened", str(number).encode()) for number in range(first, first + count)]


async def numbers(reader):
    return [event.number async for event in reader]


async def ignore(event, db):
    """A handler that does nothing."""


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def problem_of(service):
    (status,) = service.status["listeners"]
    assert status["is_stalled"] == (status["problem"] is not None)
    return status["problem"]


def assert_nothing_left(conn):
    """No request waits and no subscription is open, so no correlation id is in use."""
    now = conn.statistics()
    assert (now.in_flight, now.waiting, now.queued_bytes, now.subscriptions) == (0, 0, 0, ()), now
