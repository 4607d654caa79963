"""Watches a filtered read while no event matches. The server sends nothing then, not even how far it has come.

A search may take as long as it needs. But proxies cut calls that are silent, and the next call begins the same search
again, so it would never end.
"""

import logging

from trio_extreme.errors import OperationTimedOut
from trio_extreme.grpc.client_call import ClientCall
from trio_extreme.grpc.exchange import Carrier
from trio_extreme.model.filters import Filter
from trio_extreme.net.reminders import Reminder

logger = logging.getLogger("trio_extreme.connection")

MAX_CUTS = 2
"""Cuts of one search after which a reader gives up, once `operation_timeout` has passed. One may be an accident."""

_REMEDY = (
    "A server sends nothing until an event matches, and a proxy probably cuts such silent calls: raise its timeout "
    "(nginx: grpc_read_timeout; haproxy: timeout server)"
)


class SilentSearch:
    """The search for the next event of one reader, over all its calls."""

    def __init__(self, filter: Filter) -> None:
        self._filter = filter
        self._reminder = Reminder()
        self._cuts = 0
        # The last call that was seen searching. Calls that fail at once, while the server is away, are no cuts.
        self._call: ClientCall | None = None

    def note_silence(self, call: ClientCall | None) -> None:
        """Note that a page has passed without an event, and log that now and then."""
        self._count_cut()
        self._call = call
        if self._reminder.take():
            logger.warning(
                "the server has searched $all for %r for %.0f s without finding the next event%s",
                self._filter,
                self._reminder.waited,
                f", and had to start again {self._cuts} time(s). {_REMEDY}" if self._cuts else "",
            )

    def forget_call(self) -> None:
        """Note that the reader has cancelled its call, which is no cut."""
        self._call = None

    def check(self, session: Carrier) -> None:
        """Raise `OperationTimedOut` if the search keeps being cut."""
        self._count_cut()
        waited = self._reminder.waited
        if self._cuts >= MAX_CUTS and waited >= session.settings.operation_timeout:
            cuts = self._cuts
            self._cuts = 0
            raise OperationTimedOut(
                f"the search of $all for {self._filter!r} was cut {cuts} times in {waited:.0f} s without any progress. "
                f"{_REMEDY}, or use subscribe_all, whose search reports its progress from 23.10 on"
            )

    def _count_cut(self) -> None:
        if self._call is not None and self._call.error is not None:
            self._cuts += 1
            self._call = None
