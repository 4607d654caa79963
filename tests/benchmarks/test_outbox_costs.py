"""The counts of `benchmarks.outbox`."""

import pytest

from benchmarks.outbox import count, idle_hour, single_mails


@pytest.mark.slow
async def test_a_mail_costs_one_replica_two_requests_and_two_events(autojump_clock):
    assert (await count(single_mails, 1))[:2] == (2, 2)


@pytest.mark.long
async def test_an_idle_hour_costs_nothing(autojump_clock):
    assert await count(idle_hour, 2) == (0, 0, 0)
