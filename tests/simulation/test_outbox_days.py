"""Days of an outbox in two replicas: no mail is missed or out of order, and each repeat has a cause."""

from collections import Counter
from math import inf

import pytest

from tests.simulation.outboxes import simulate_outbox

pytestmark = pytest.mark.slow

FEW = range(6)


@pytest.mark.parametrize("seeds", [FEW, pytest.param(range(200), marks=pytest.mark.long)], ids=len)
def test_no_mail_is_missed_and_each_repeat_has_a_cause(seeds):
    days = [simulate_outbox(seed) for seed in seeds]
    assert {day.seed: day.problems for day in days if day.problems} == {}
    counts = sum((day.counts for day in days), Counter())
    assert counts.keys() == {"deploy", "crash", "cut", "failures", "repeats"}


def test_a_claim_that_is_not_renewed_is_found(monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.outbox.turns._RENEWAL_INTERVAL", inf)
    assert any("repeated without" in problem for seed in FEW for problem in simulate_outbox(seed).problems)
