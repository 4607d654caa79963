"""With `ReadModelVersion` and `catch_up`, no history of deploys has wrong or incomplete tables."""

from functools import partial
from unittest.mock import AsyncMock

import pytest

from tests.simulation import versions
from tests.simulation.releases import Release
from tests.simulation.versions import simulate_versions
from tests.support.postgres import dsn, postgres
from trio_extreme import Listener

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.postgres

FEW = (2, 7, 19)
"""Together they have each change, both protocols, partitions, a refused release, crashes, rollbacks and drops."""

SEEDS = [seed if seed in FEW else pytest.param(seed, marks=pytest.mark.long) for seed in range(100)]


@pytest.mark.parametrize("seed", SEEDS)
async def test_every_replica_serves_complete_and_correct_tables(dsn, seed):
    assert (await simulate_versions(seed, dsn)).problems == {}


async def test_without_catch_up_a_replica_serves_incomplete_tables(dsn, monkeypatch):
    monkeypatch.setattr(Listener, "catch_up", AsyncMock())
    assert "incomplete" in (await simulate_versions(16, dsn)).problems


async def test_with_a_forgotten_number_and_without_the_check_for_gaps_the_tables_are_wrong(dsn, monkeypatch):
    monkeypatch.setattr(versions, "make_release", partial(Release, number="1"))
    monkeypatch.setattr("trio_extreme.listeners.gaps.check.GapCheck.needs", lambda *_: False)
    monkeypatch.setattr("trio_extreme.listeners.gaps.check.GapCheck._refuse_types", lambda *_: None)
    # This history changes a handler and the filter. The listener would refuse another stream or table, and the release
    # step may refuse the dead letters of a new handler.
    assert "wrong" in (await simulate_versions(59, dsn)).problems
