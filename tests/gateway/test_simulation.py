"""Simulated days over gRPC."""

import pytest

from tests.simulation import casting
from tests.simulation.simulation import simulate


@pytest.mark.parametrize("seed", [7, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(10, 30))])
def test_a_day(seed, monkeypatch):
    # This stream is written in explicit transactions, which gRPC lacks.
    monkeypatch.setitem(casting._STREAMS, "books", 0)
    assert simulate(seed, grpc=True).problems == []
