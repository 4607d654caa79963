"""Days of an outbox in two replicas: no mail is missed or out of order, and each repeat has a cause."""

from math import inf

import pytest

from tests.simulation.outboxes import simulate_outbox
from tests.support.simulated_days import run_days

pytestmark = pytest.mark.slow

FEW = range(6)


@pytest.mark.parametrize("seeds", [FEW, pytest.param(range(200), marks=pytest.mark.long)], ids=len)
def test_no_mail_is_missed_and_each_repeat_has_a_cause(seeds):
    counts = run_days(simulate_outbox, seeds)
    assert counts.keys() == {"deploy", "crash", "cut", "failures", "repeats"}


def test_a_claim_that_is_not_renewed_is_found(monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.outbox.turns._RENEWAL_INTERVAL", inf)
    assert any("repeated without" in problem for seed in FEW for problem in simulate_outbox(seed).problems)
