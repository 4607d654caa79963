"""Several appends in one call."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import ANY


class NewAppend(NamedTuple):
    """The arguments of one `append` call, for `append_many` and `append_atomically`."""

    stream: str
    events: NewEvent | Iterable[NewEvent]
    expected: int = ANY
