"""What a released version offers, every later one offers too."""

import json

import pytest

from tests.interface.compare import breaks
from tests.interface.record import RELEASED, interface

ORDER = "the order of the log is one of the orders that were possible before"
THREAD = "run_blocking also calls the function in a thread"
NEVER_THERE = {
    f"{module}.Copier.emitted is gone": "no Copier had it: the record took an attribute of another object for its own"
    for module in ("trio_extreme", "trio_extreme.copying")
}
INTENDED = {
    "fffb429": {
        "trio_extreme.Settings: the default of first_attempts was 10, and is 0": (
            "opening_timeout limits opening unless first_attempts is set"
        ),
        "trio_extreme.FileCheckpoints: the default of run_sync was trio.to_thread.run_sync, and is run_blocking": (
            THREAD
        ),
        "trio_extreme.SqliteCheckpoints: the default of run_sync was trio.to_thread.run_sync, and is run_blocking": (
            THREAD
        ),
    },
    "4c35b40": {
        "trio-extreme copy: the default of keep_order was False, and is True": ORDER,
        "trio_extreme.open_copier: the default of keep_order was False, and is True": ORDER,
        "trio_extreme.copying.open_copier: the default of keep_order was False, and is True": ORDER,
    },
    "74bb5c2": NEVER_THERE,
    "37aee61": NEVER_THERE,
}
"""For each release, the whole lines that `breaks` yields, each with the reason why users can live with it."""


@pytest.fixture(scope="module")
def today():
    return interface()


@pytest.mark.parametrize("commit", sorted({*INTENDED, *(record.stem for record in RELEASED.iterdir())}))
def test_everything_released_can_still_be_used(commit, today):
    released = json.loads((RELEASED / f"{commit}.json").read_text())
    assert set(breaks(released, today)) == set(INTENDED.get(commit, ()))
