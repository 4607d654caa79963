"""Each event is applied exactly once, whatever a handler does, in each kind of listener and with each store and API.

`handlers.py` has the handlers, `cells.py` the kinds of listeners and the course of a cell, and `stores.py` the stores.
`expected.py` lists the cells that break a stated rule or raise an error. To run the cells of one handler:

    python -m pytest -m long tests/checkpoints/matrix -k gathers_and_one_half_fails
"""

import logging
from collections import defaultdict
from random import Random

import pytest

from tests.checkpoints.matrix.cells import KINDS, Cell
from tests.checkpoints.matrix.expected import BREACHES, ERRORS, Rule, find_surprise
from tests.checkpoints.matrix.handlers import HANDLERS
from tests.checkpoints.matrix.stores import STORES, Store
from tests.checkpoints.matrix.tags import fits
from trio_extreme.testing.threaded import serve_event_store

SEED = 1
SAMPLE = 2
"""The number of cells of each handler that CI runs."""

DELAYS = {
    # After an outage or a lost race for the checkpoint.
    "runners.runner.DATABASE_DELAY": 0.001,
    "runners.main_loop.DATABASE_DELAY": 0.001,
    "partitions.worker.DATABASE_DELAY": 0.001,
    "runners.main_loop._RIVAL_DELAY": 0.001,
    # Until a listener notices a rebuild or a patch.
    "transactions._WATCH_INTERVAL": 0.1,
    "partitions.replica._INTERVAL": 0.05,
    # `reached` would spend a cell's time on asking the node.
    "runners.runner._SHORTEST_DELAY": 0.03,
    # Only a restart retries a dead letter, so that the speed of the machine does not matter.
    "dead_letters.schedule.FIRST_DELAY": 300,
}


def tags_of(kind, store):
    return f"{kind}-{store}".split("-")


def cells_of(handler):
    """Return each kind of listener and store with which a handler can run."""
    _, condition = HANDLERS[handler]
    return [
        (kind, store)
        for store in STORES
        for kind, (stores, _) in KINDS.items()
        if fits(stores, store.split("-")) and fits(condition, tags_of(kind, store))
    ]


def param(store, cells, name):
    has_server = fits("postgres|mariadb", store.split("-"))
    return pytest.param(store, cells, id=name, marks=pytest.mark.postgres if has_server else pytest.mark.slow)


def sample():
    by_store = defaultdict(list)
    for handler in HANDLERS:
        # A new handler does not change the cells of the others.
        for kind, store in Random(f"{SEED} {handler}").sample(cells_of(handler), SAMPLE):
            by_store[store].append((handler, kind))
    return [param(store, cells, store) for store, cells in sorted(by_store.items())]


def everything():
    groups = defaultdict(list)
    for handler in HANDLERS:
        for kind, store in cells_of(handler):
            groups[store, handler].append((handler, kind))
    return [param(store, cells, f"{store}-{handler}") for (store, handler), cells in groups.items()]


@pytest.fixture
def find_surprises(request, monkeypatch, caplog):
    """A function that runs cells with one store, and returns those whose outcome is not the expected one."""

    def find(store_name, cells):
        surprises = []
        with Store(store_name, request.getfixturevalue) as store, serve_event_store(version="4.1.1") as node:
            store.open()
            for handler, kind in cells:
                try:
                    outcome = Cell(handler, kind, store, node.settings).run()
                except Exception as error:
                    error.add_note(f"in the cell of {handler} and {kind}")
                    raise
                if surprise := find_surprise(handler, tags_of(kind, store_name), outcome):
                    surprises.append(f"{handler}, {kind}: {surprise}")
        return surprises

    for name, seconds in DELAYS.items():
        monkeypatch.setattr(f"trio_extreme.listeners.{name}", seconds)
    # Formatting the tracebacks of all failures takes long.
    caplog.set_level(logging.ERROR, "trio_extreme")
    return find


@pytest.mark.parametrize(("store", "cells"), sample())
def test_a_sample_of_the_cells(find_surprises, store, cells):
    surprises = find_surprises(store, cells)
    assert not surprises, "\n".join(surprises)


@pytest.mark.long
@pytest.mark.parametrize(("store", "cells"), everything())
def test_all_cells(find_surprises, store, cells):
    surprises = find_surprises(store, cells)
    assert not surprises, "\n".join(surprises)


def test_each_listed_exception_has_a_cell():
    for entry in (*BREACHES, *ERRORS):
        assert any(fits(entry.condition, tags_of(*cell)) for cell in cells_of(entry.handler)), entry


def test_each_rule_has_a_breach():
    assert {breach.rule for breach in BREACHES} == set(Rule)
