"""The sweep reads every stream again after the code has changed. Its progress is in the `Head`, so any replica resumes.

It walks through the queues of the table. A row that moves meanwhile was computed by the new code, so it may be missed.
"""

from typing import Any

from trio_extreme.checkpoints.sql.deadlines import DeadlineTable, Head, Row, State

STREAMS_PER_SECOND = 100

_ORDER = [State.WAITING, State.HELD, State.IDLE, State.DROPPED]
"""The rows in the other states are read in any case."""

_BEFORE_ALL = -1e18


def begin_sweep(head: Head, now: float) -> Head:
    return head._replace(began=now, sweep=[_ORDER[0], _BEFORE_ALL, ""], again=False)


def adopt(head: Head, code: str, now: float, *, is_first: bool) -> Head:
    """Return the head with which some code may write rows. `is_first` is True at its first write in this process."""
    if head.code == code:
        return head
    # In a store without locks, two releases can take turns. If each began again, the sweep would never end.
    started = begin_sweep(head, now) if is_first or head.sweep is None else head._replace(again=True)
    return started._replace(code=code)


async def read_page(table: DeadlineTable, cursor: list[Any]) -> list[Row]:
    """Return the rows after a cursor. The list is empty at the end."""
    state, due, key = cursor
    rows = await table.read_after(state, due, key, STREAMS_PER_SECOND)
    for later in _ORDER[_ORDER.index(state) + 1 :]:
        rows = rows or await table.read_after(later, _BEFORE_ALL, "", STREAMS_PER_SECOND)
    return rows


def advance(head: Head, page: list[Row], now: float) -> Head:
    """Return the head after a result of `read_page` has been looked at."""
    if page:
        return head._replace(sweep=[page[-1].state, page[-1].due, page[-1].key])
    return begin_sweep(head, now) if head.again else head._replace(sweep=None)
