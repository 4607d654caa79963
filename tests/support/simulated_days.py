"""Runs simulated days in a test."""

from collections import Counter

import pytest


def run_days(simulate, seeds):
    """Return what happened on these days. Fails at the first that has a problem."""
    counts = Counter()
    for seed in seeds:
        day = simulate(seed)
        if day.problems:
            pytest.fail("\n".join(day.report()), pytrace=False)
        counts += day.counts
    return counts
