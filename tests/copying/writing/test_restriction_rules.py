"""The decision about the metadata of a stream that is left out."""

import pytest

from trio_extreme import NewEvent
from trio_extreme.copying.writing.restrictions import Restricted
from trio_extreme.model.values import MAX_NUMBER

HR, BOSS = {"$acl": {"$r": "hr"}}, {"$acl": {"$r": "boss"}}


def restricted(original, current, stream="invoices", *, is_from_target=False, is_from_copy=False):
    original, current = (one and NewEvent.json("$metadata", one) for one in (original, current))
    return Restricted(
        stream=stream, original=original, current=current, is_from_target=is_from_target, is_from_copy=is_from_copy
    )


@pytest.mark.parametrize(
    ("stream", "hidden", "is_in_use", "wanted"),
    [
        pytest.param(restricted(HR, None), 0, True, HR, id="the source's rights"),
        pytest.param(restricted(HR, HR), 0, False, None, id="nothing to do"),
        pytest.param(restricted(HR, BOSS), 0, False, HR, id="the source's win before the move"),
        pytest.param(restricted(HR, BOSS), 0, True, None, id="the target's win after it"),
        pytest.param(restricted(HR, BOSS, is_from_copy=True), 0, True, HR, id="unless the copy wrote them"),
        pytest.param(restricted(HR, BOSS, is_from_target=True), 0, False, None, id="no way back for old rights"),
        pytest.param(restricted(None, BOSS), 0, False, None, id="the usual ones replace nothing"),
        pytest.param(restricted(HR, BOSS), 3, True, {"$tb": 3} | BOSS, id="hidden"),
        pytest.param(restricted(HR, {"$tb": 2}), 0, False, {"$tb": 2} | HR, id="stays hidden"),
        pytest.param(restricted({"$tb": MAX_NUMBER}, None), 3, False, {"$tb": MAX_NUMBER}, id="deleted"),
        pytest.param(restricted(HR, {"$maxCount": 7}, "$stats-x"), 0, False, {"$maxCount": 7} | HR, id="internal"),
    ],
)
def test_the_metadata_that_the_target_needs(stream, hidden, is_in_use, wanted):
    assert stream.decide(hidden, is_target_in_use=is_in_use) == wanted
