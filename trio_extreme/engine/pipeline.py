"""Stores many appends, to any streams, in their order, without a task for each.

The first append goes alone and is retried like any other, so it finds a leader that takes writes. The others are sent
once: a second attempt would be stored behind later appends.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence

from trio_extreme.engine.pending import QUEUED, WAITING, PendingRequest
from trio_extreme.engine.requests import RequestManager
from trio_extreme.errors import AppendsFailed, ConnectionLost, OutcomeUnknown, TrioExtremeError
from trio_extreme.model.values import Credentials, WriteResult
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.writing import Append

logger = logging.getLogger("trio_extreme.connection")

WINDOW = 512
WINDOW_BYTES = 4 * 1024 * 1024
"""The limits for appends that are under way. Servers give up on an append that waits for two seconds."""


class Pipeline:
    """One call of `append_many`."""

    def __init__(self, requests: RequestManager, appends: Sequence[Append], credentials: Credentials | None) -> None:
        self._requests = requests
        self._appends = appends
        self._credentials = credentials
        self._window: deque[tuple[int, PendingRequest[WriteResult]]] = deque()
        self._bytes = 0
        self._written: dict[int, WriteResult] = {}
        self._in_doubt: list[int] = []
        self._error: TrioExtremeError | None = None

    async def run(self) -> list[WriteResult]:
        """Return the result of each append. Raises `AppendsFailed`."""
        count = len(self._appends)
        await self._append_alone(0)
        if count > 1 and self._error is None and await self._keeps_order():
            try:
                await self._send_rest()
            finally:
                for _, request in self._window:
                    self._requests.abandon(request)
        else:
            for index in range(1, count):
                if self._error is None:
                    await self._append_alone(index)
        if self._error is not None:
            not_written = sorted(set(range(count)).difference(self._written, self._in_doubt))
            raise AppendsFailed(self._error, self._written, not_written, self._in_doubt) from self._error
        return list(self._written.values())

    async def _keeps_order(self) -> bool:  # noqa: ASYNC910 - the first append was a checkpoint
        try:
            reason = await self._requests.why_order_is_lost(self._appends[0].require_master, self._credentials)
        except TrioExtremeError as error:
            self._error = error
            return False
        if reason:
            logger.info("append_many sends one append at a time: %s", reason)
        return not reason

    async def _append_alone(self, index: int) -> None:  # noqa: ASYNC910 - a failed call was a checkpoint
        try:
            self._written[index] = await self._requests.call(self._appends[index], self._credentials)
        except TrioExtremeError as error:
            self._fail(index, error)

    async def _send_rest(self) -> None:  # noqa: ASYNC910 - there is at least one append
        requests, window = self._requests, self._window
        credentials, session = requests.encode(self._credentials), requests.sessions
        for index in range(1, len(self._appends)):
            if window and window[-1][1].has_lost_call:
                break
            operation = self._appends[index]
            operation.resend = Resend.STOP
            request = PendingRequest(operation, credentials, requests.deadline(), requests.limiter, requests.codec)
            window.append((index, request))
            self._bytes += request.size
            try:
                await requests.enter(request)
            except TrioExtremeError as error:
                request.fail(error)
            # It waits for other changes of its stream, and must not be overtaken meanwhile.
            if request.state is WAITING or request.error is not None:
                await self._collect(leave=0)
            while len(window) >= WINDOW or self._bytes >= WINDOW_BYTES:
                await self._collect(leave=len(window) // 2)
            if requests.sessions != session and self._error is None:
                self._error = ConnectionLost("the connection was lost")
            if self._error is not None:
                break
        await self._collect(leave=0)

    async def _collect(self, leave: int) -> None:  # noqa: ASYNC910 - the answers may be there already
        """Wait for the outcome of the oldest appends, until this many are left."""
        requests, window = self._requests, self._window
        while len(window) > leave:
            index, request = window[0]
            try:
                self._written[index] = await requests.answer(request)
            except TrioExtremeError as error:
                self._fail(index, error)
            window.popleft()
            self._bytes -= request.size
            requests.abandon(request)

    def _fail(self, index: int, error: TrioExtremeError) -> None:
        if isinstance(error, OutcomeUnknown):
            self._in_doubt.append(index)
        if self._error is None:
            self._error = error
            for _, request in self._window:
                if request.state in (WAITING, QUEUED):
                    request.fail(ConnectionLost("an earlier append has failed"))
