"""Function calls per event over gRPC stay within their budgets."""

import tomllib

import pytest

from tests.benchmarks.grpc_counting import BUDGETS, PATHS, measure

pytestmark = pytest.mark.slow

TABLE = tomllib.loads(BUDGETS.read_text("utf-8"))


@pytest.mark.parametrize("path", PATHS, ids=lambda path: path.__name__)
def test_a_hot_path_stays_within_its_budget(path):
    (cost, calls), limit = measure(path), TABLE[path.__name__]
    most = "".join(f"\n{count / PATHS[path] / 2:8.3f} {function}" for function, count in calls.most_common(25))
    report = f"{cost}, and the budget is {limit}:{most}\npython -m tests.benchmarks.grpc_counting counts anew"
    assert 0 < cost.python <= limit["python"], report
    assert cost.c <= limit["c"], report
