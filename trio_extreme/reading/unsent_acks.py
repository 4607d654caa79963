"""The acks and naks of a group's consumer that wait for the writer. Servers do not answer them."""

from collections.abc import Iterator, Sequence

from trio_extreme.operations.persistent import Nak, Settlement
from trio_extreme.reading.deliveries import ID_SIZE

MAX_IDS = 2000
"""The number of events that one ack or nak may name, as in the .NET client (docs/internals/protocol.md, 3.10)."""


class UnsentAcks:
    """The unsent acks and naks of one connection to a group, joined into as few messages as possible."""

    def __init__(self) -> None:
        #: The ids of events that were handled.
        self.acks: list[bytes] = []
        self._naks: dict[Nak, list[bytes]] = {}

    @property
    def count(self) -> int:
        """The number of events to ack or nak."""
        return len(self.acks) + sum(map(len, self._naks.values()))

    def add(self, ids: Sequence[bytes], nak: Nak | None) -> None:
        """Add acks, or naks with an action and a reason."""
        if nak is None:
            self.acks += ids
        else:
            self._naks.setdefault(nak, []).extend(ids)

    def take(self) -> list[Settlement]:
        """Return the content of each message, and forget the acks and naks."""
        messages: list[Settlement] = [(ids, None) for ids in _split(self.acks)]
        messages += [(ids, nak) for nak, nacked in self._naks.items() for ids in _split(nacked)]
        self.clear()
        return messages

    def clear(self) -> None:
        self.acks = []
        self._naks = {}


def _split(ids: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """Return the ids for each message, without the aliases."""
    if max(map(len, ids), default=0) > ID_SIZE:
        ids = [ack_id for ack_id in ids if len(ack_id) == ID_SIZE]
    return (ids[start : start + MAX_IDS] for start in range(0, len(ids), MAX_IDS))
