"""Stores many appends, to any streams, in their order, without a task or a request for each.

The first append goes alone and is retried like any other, so it finds a leader that takes writes. So does one that has
to wait for other changes of its stream. The rest is sent in batches. If a node refuses them for now, the work starts
again at the first refused append, unless a later one is written or in doubt: it would then be stored after that one.

If the server keeps the order only within a stream, an append also goes alone if it follows one to another stream,
unless `keep_order` is False.
"""

import logging
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import accumulate, takewhile
from operator import itemgetter
from typing import NamedTuple

import trio

from trio_extreme.engine.batch import Arguments, Batch, Outcome
from trio_extreme.engine.current_session import CurrentSession
from trio_extreme.engine.requests import RequestManager
from trio_extreme.engine.session import Session
from trio_extreme.engine.write_order import Disorder
from trio_extreme.errors import (
    AccessDenied,
    AppendsFailed,
    ConnectionLost,
    NotAuthenticated,
    OperationTimedOut,
    OutcomeUnknown,
    TemporaryError,
    TrioExtremeError,
)
from trio_extreme.model.settings import spelling_of
from trio_extreme.model.values import Credentials, WriteResult
from trio_extreme.net.waits import waiting_for
from trio_extreme.operations.writing import Append

logger = logging.getLogger("trio_extreme.connection")

BATCH_APPENDS = 128
BATCH_BYTES = 1024 * 1024
BATCHES = 4
"""The limits for what is under way. Servers give up on an append that waits for two seconds."""

_EVENT_OVERHEAD = 64
_CHECKS = 4
"""How often the batches are checked for progress within `attempt_timeout`."""


class UnderWay(NamedTuple):
    """A batch, and the streams whose other changes wait for it."""

    batch: Batch
    streams: frozenset[str]


class Pipeline:
    """One call of `append_many`."""

    def __init__(
        self,
        requests: RequestManager,
        current: CurrentSession,
        appends: Sequence[Arguments],
        credentials: Credentials | None,
        *,
        require_master: bool | None,
        keep_order: bool,
    ) -> None:
        self._requests = requests
        self._current = current
        self._appends = appends
        self._credentials = credentials
        self._require_master = require_master
        self._keep_order = keep_order
        settings = requests.settings
        self._awaited = f"an answer from {settings.address}"
        self._batch_appends = min(BATCH_APPENDS, settings.max_in_flight // BATCHES)
        self._batch_bytes = min(BATCH_BYTES, settings.max_queued_bytes // BATCHES, settings.max_frame_size // 2)
        self._window: deque[UnderWay] = deque()
        # The index of the next append to send, and the outcomes of all before the window.
        self._next = 0
        self._outcomes: list[Outcome] = []
        self._error: TrioExtremeError | None = None
        # The session that was asked whether it keeps the order, and why it does not.
        self._asked: Session | None = None
        self._reason: Disorder | None = None

    async def run(self) -> list[WriteResult]:
        """Return the result of each append. Raises `AppendsFailed`."""
        try:
            while self._next < len(self._appends) and self._error is None:
                await self._append_alone()
                if session := await self._find_ordered_session():
                    await self._send_batches(session)
                    self._take_back_refused()
        finally:
            while self._window:
                self._finish_oldest(ConnectionLost("the call was cancelled"))
        written = {index: each for index, each in enumerate(self._outcomes) if isinstance(each, WriteResult)}
        if self._error is not None:
            in_doubt = [index for index, each in enumerate(self._outcomes) if isinstance(each, OutcomeUnknown)]
            not_written = sorted(set(range(len(self._appends))).difference(written, in_doubt))
            raise AppendsFailed(self._error, written, not_written, in_doubt) from self._error
        return list(written.values())

    async def _append_alone(self) -> None:  # noqa: ASYNC910 - a failed call was a checkpoint
        self._next += 1
        try:
            append = Append(*self._appends[self._next - 1], require_master=self._require_master)
            self._outcomes.append(await self._requests.call(append, self._credentials))
        except TrioExtremeError as error:
            self._outcomes.append(error)
            self._error = error

    async def _find_ordered_session(self) -> Session | None:  # noqa: ASYNC910 - the append before was a checkpoint
        """Return the session that has just taken an append, if more are to come and it keeps their order."""
        session = self._current.session
        if session is None or self._error is not None or self._next == len(self._appends):
            return None
        if session is not self._asked:
            try:
                self._reason = await self._requests.why_order_is_lost(self._require_master, self._credentials)
            except TrioExtremeError as error:
                self._error = error
                return None
            self._asked = session
            if self._reason is Disorder.ACROSS_STREAMS and not self._keep_order:
                self._reason = None
            if self._reason is not None:
                unit = "stream" if self._reason is Disorder.ACROSS_STREAMS else "append"
                logger.info("append_many sends one %s at a time: %s", unit, self._reason.value)
        return session if self._reason in (None, Disorder.ACROSS_STREAMS) and not self._current.forwards else None

    async def _send_batches(self, session: Session) -> None:  # noqa: ASYNC910 - as above
        """Send batches until an append has to go alone, or something fails. Return when all have their outcomes."""
        window = self._window
        order = self._requests.order
        while self._error is None and self._current.session is session and not (window and window[-1].batch.is_broken):
            appends = self._take_next()
            streams = frozenset([stream.removeprefix("$$") for stream in {append[0] for append in appends}])
            if not appends or order.is_changing(streams):
                break
            await trio.lowlevel.checkpoint_if_cancelled()
            order.hold_for_batch(streams)
            window.append(UnderWay(session.submit_batch(appends, self._requests.encode(self._credentials)), streams))
            self._next += len(appends)
            if len(window) == BATCHES:
                await self._collect()
        while window:
            await self._collect()

    def _take_back_refused(self) -> None:
        """Go back to the first failed append, if another attempt may succeed and keeps the order."""
        if self._error is None or not self._may_pass(self._error):
            return
        first = self._outcomes.index(self._error)
        if not any(isinstance(each, WriteResult | OutcomeUnknown) for each in self._outcomes[first:]):
            del self._outcomes[first:]
            self._next = first
            self._error = None

    def _may_pass(self, error: TrioExtremeError) -> bool:
        """Return whether a single append may wait for a leader or a start, or get new credentials, after this error."""
        if self._requests.settings.grpc and isinstance(error, AccessDenied | NotAuthenticated):
            # Behind a proxy, a batch can reach a node that is starting. Only a single append finds that out.
            return True
        used = self._requests.encode(self._credentials).renewable
        return isinstance(error, TemporaryError) or self._current.renewal.may_help(used, error)

    def _take_next(self) -> Sequence[Arguments]:
        """Return the appends of the next batch: none if the first is too large for one, or has no events."""
        following: Iterable[Arguments] = self._appends[self._next : self._next + self._batch_appends]
        if self._reason is Disorder.ACROSS_STREAMS:
            stream = self._appends[self._next - 1][0]
            following = takewhile(lambda append: append[0] == stream, following)
        # An append without events may take several steps.
        appends = list(takewhile(itemgetter(1), following))
        sizes = [len(event.data) + len(event.metadata) for append in appends for event in append[1]]
        if sum(sizes) + _EVENT_OVERHEAD * len(sizes) <= self._batch_bytes:
            return appends
        each = (sum(len(one.data) + len(one.metadata) + _EVENT_OVERHEAD for one in append[1]) for append in appends)
        return appends[: bisect_right(list(accumulate(each)), self._batch_bytes)]

    async def _collect(self) -> None:
        """Wait for the outcomes of the oldest batch."""
        with trio.move_on_at(self._requests.deadline()), waiting_for(self._awaited):
            await self._wait_for_oldest()
        outcomes = self._finish_oldest(self._requests.out_of_time())
        self._outcomes += outcomes
        if self._error is None and set(map(type, outcomes)) != {WriteResult}:
            self._error = next(each for each in outcomes if isinstance(each, TrioExtremeError))
            for later in self._window:
                later.batch.withdraw(ConnectionLost("an earlier append has failed"), only_unsent=True)

    async def _wait_for_oldest(self) -> None:  # noqa: ASYNC910 - the loop runs at least once
        """Wait for its answers. Give up all batches if no append is sent or answered for `attempt_timeout`.

        The time since a batch was sent says less: on a slow network, it waits for those before it.
        """
        seconds = self._requests.settings.attempt_timeout
        batches = [each.batch for each in self._window]
        idle_checks = 0
        while idle_checks < _CHECKS:
            before = [batch.progress for batch in batches]
            with trio.move_on_after(seconds / _CHECKS):
                await batches[0].answered()
                return
            idle_checks = idle_checks + 1 if before == [batch.progress for batch in batches] else 0
        option = spelling_of(self._requests.settings).name("attempt_timeout")
        for batch in batches:
            batch.withdraw(OperationTimedOut(f"no answer within {seconds:g} s ({option})"))

    def _finish_oldest(self, cause: TrioExtremeError) -> list[Outcome]:
        batch, streams = self._window.popleft()
        batch.withdraw(cause)
        self._requests.order.release_batch(streams)
        return batch.outcomes()
