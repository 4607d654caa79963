"""Finds out, once for each server, whether it supports filters, and whether it skips events without one.

The next session, or the next server behind a proxy, may have another version.
"""

import logging

import trio

from trio_extreme.engine.current_session import CurrentSession
from trio_extreme.engine.failures import Interrupted
from trio_extreme.engine.requests import RequestManager
from trio_extreme.errors import ConnectionLost
from trio_extreme.model.filters import Filter
from trio_extreme.model.indexes import index_named_by
from trio_extreme.model.values import Credentials
from trio_extreme.model.warning_codes import with_code
from trio_extreme.operations.filtering import CheckFilterSupport, ServerTraits

logger = logging.getLogger("trio_extreme.connection")

MAX_PROBE_LOSSES = 10
"""The number of sessions in a row that may end during the probe before the reader gets an error."""


class FilterSupport:
    """Detects how the current server reads and filters `$all`."""

    def __init__(self, requests: RequestManager, current: CurrentSession) -> None:
        self._requests = requests
        self._current = current
        self._asking = trio.Lock()
        self._traits = ServerTraits(filters=False, skips_events=False)
        # The number of the server that gave the answer.
        self._server = 0
        self._logged = False

    @property
    def known(self) -> bool | None:
        """True if the server supports filters; None if it was not asked."""
        return self._traits.filters if self._server == self._current.servers else None

    @property
    def skips_events(self) -> bool | None:
        """True if `$all` must be read with a filter that matches everything; None if the server was not asked."""
        return self._traits.skips_events if self._server == self._current.servers else None

    @property
    def searches(self) -> bool:
        """True if the last server that was asked lets a filtered subscription search the stored events."""
        return self._traits.searches

    async def detect(self, credentials: Credentials | None, deadline: float) -> bool:
        """Return whether the server supports filters, as `find_traits` does."""
        traits = await self.find_traits(credentials, deadline)
        if not traits.filters:
            self._log_missing()
        return traits.filters

    async def find_traits(self, credentials: Credentials | None, deadline: float) -> ServerTraits:
        """Return what the server can do. Only the first caller asks it.

        Raises the errors of a read. If cancelled, the next caller asks.
        """
        with trio.move_on_at(deadline) as scope:
            await self._asking.acquire()
        if scope.cancelled_caught:
            raise self._requests.out_of_time()
        try:
            losses = 0
            while self.known is None:
                try:
                    probe = CheckFilterSupport()
                    self._traits = await self._requests.call(probe, credentials, deadline=deadline, is_page=True)
                    self._server = self._current.servers
                except Interrupted as lost:
                    losses += lost.died
                    if losses >= MAX_PROBE_LOSSES:
                        raise ConnectionLost(str(lost)) from lost.__cause__
            return self._traits
        finally:
            self._asking.release()

    async def find_index(
        self, filter: Filter | None, credentials: Credentials | None, deadline: float
    ) -> Filter | None:
        """Return the index that the current server reads for this filter, or None if it searches the log.

        Only a stream prefix such as `$idx-ce-order` depends on the server. For that, this calls `find_traits`.
        """
        index = index_named_by(filter)
        if index is None or index == filter:
            return index  # noqa: ASYNC910 - other filters must not cost a turn of the scheduler
        traits = await self.find_traits(credentials, deadline)
        return index if traits.has_indexes else None

    def forget(self) -> None:
        """Have the next caller ask again, because the server may be about to change."""
        self._server = 0

    def mark_unsupported(self) -> None:
        """Note that the server did not know a filtered request, which was meant for an earlier, newer server."""
        self._traits = ServerTraits(filters=False, skips_events=False)
        self._server = self._current.servers
        self._log_missing()

    def _log_missing(self) -> None:
        if not self._logged:
            self._logged = True
            logger.warning(
                "the server is older than 20.6 and does not filter: all events are sent and filtered here",
                extra=with_code("client-side-filter"),
            )
