"""Several appends in one call."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import ANY


class NewAppend(NamedTuple):
    """The arguments of one `append`, for the methods that take several."""

    stream: str
    events: NewEvent | Iterable[NewEvent]
    expected: int = ANY
