"""The service of `benchmarks.service`, with 20 read models, through kills and a rolling deploy under load."""

import asyncio
import time

import pytest

from benchmarks.service import measure, measure_combined, open_service

pytestmark = [pytest.mark.postgres, pytest.mark.long]


def test_the_application_can_always_log_in_and_every_model_is_correct():
    def start_replica():
        replicas.append(service.start_replica())
        replicas[-1].send("load 1000")
        time.sleep(4)  # It takes its share of the partitions under load.

    replicas = []
    with open_service(20) as service:
        for _ in range(2):
            start_replica()
        for _ in range(2):
            replicas.pop(0).kill()
            time.sleep(2)  # The other replica works alone meanwhile.
            start_replica()
        # A rolling deploy has a third replica before it ends one.
        for _ in range(2):
            start_replica()
            replicas.pop(0).kill()
        for replica in replicas:
            assert replica.process.poll() is None
            replica.kill()
        service.start_replica()
        assert asyncio.run(service.check()) > 1000
        assert service.application.refusals == []
        # Three replicas have 60 connections of their own. Three of the 100 are reserved for superusers.
        assert 60 < service.application.peak < 97


def test_the_benchmark_runs():
    assert measure(2, 1, commands=5).startswith("| 2 | 10 | ")


def test_the_benchmark_of_combined_handlers_runs():
    assert measure_combined(8, rounds=1, commands=20).startswith("| 8 | 100 | ")
