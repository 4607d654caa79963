"""The soft deletions that an `Aggregates` has confirmed, so that it waits only once for each."""

from collections import OrderedDict

_MOST_STREAMS = 1000


class Deletions:
    """The last event numbers of the deleted streams that were read most recently."""

    def __init__(self) -> None:
        self._numbers: OrderedDict[str, int] = OrderedDict()

    def get(self, stream: str) -> int | None:
        return self._numbers.get(stream)

    def note(self, stream: str, number: int) -> None:
        self._numbers[stream] = number
        self._numbers.move_to_end(stream)
        if len(self._numbers) > _MOST_STREAMS:
            self._numbers.popitem(last=False)
