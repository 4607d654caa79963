"""Appends that a session sends together, once, for `append_many`."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Protocol
from uuid import UUID

from trio_extreme.engine.codec import Codec, EncodedCredentials
from trio_extreme.engine.pending import QUEUED, PendingRequest, SessionRequest
from trio_extreme.errors import OutcomeUnknown, ProtocolError, TrioExtremeError
from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import WriteResult
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.writing import Append

type Arguments = tuple[str, Sequence[NewEvent], int]
"""The stream, the events and the expected version of an append, all checked."""

type Outcome = WriteResult | TrioExtremeError
"""`OutcomeUnknown` means that the append is in doubt, and any other error that it was not written."""


class Batch(ABC):
    """Appends that were submitted in a row. The engine does not retry them."""

    @property
    def is_broken(self) -> bool:
        """True if appends have failed although the session lives, so that no later one must be sent."""
        return False

    @property
    @abstractmethod
    def progress(self) -> object:
        """A value that changes whenever one of the appends is sent or answered."""

    @abstractmethod
    async def answered(self) -> None:
        """Wait until each append has its answer, or the session has ended."""

    @abstractmethod
    def withdraw(self, cause: TrioExtremeError, *, only_unsent: bool = False) -> None:
        """Let the appends that have no answer fail. Those that were not sent never are."""

    @abstractmethod
    def outcomes(self) -> list[Outcome]:
        """Return the outcome of each append, after `answered` has returned or all were withdrawn."""


class Sender(Protocol):
    """A session."""

    def submit(self, request: PendingRequest[WriteResult]) -> None: ...

    def forget(self, request: PendingRequest[WriteResult]) -> None: ...


class _BatchRequest(SessionRequest[WriteResult]):
    is_of_batch = True


class RequestBatch(Batch):
    """A batch with a request for each append, which every session can send."""

    def __init__(
        self, session: Sender, codec: Codec, appends: Sequence[Append], credentials: EncodedCredentials
    ) -> None:
        self._session = session
        self._codec = codec
        self._requests = [_BatchRequest(append, credentials, codec) for append in appends]
        for request in self._requests:
            session.submit(request)

    @property
    def is_broken(self) -> bool:
        return self._requests[-1].has_lost_call

    @property
    def progress(self) -> object:
        return [request.state for request in self._requests]

    async def answered(self) -> None:  # noqa: ASYNC910 - the answers may be there already
        for request in self._requests:
            if not request.event.is_set():
                await request.event.wait()

    def withdraw(self, cause: TrioExtremeError, *, only_unsent: bool = False) -> None:
        for request in self._requests:
            if not only_unsent or request.state is QUEUED:
                self._session.forget(request)
                request.fail(cause)

    def outcomes(self) -> list[Outcome]:
        return [self._outcome(request) for request in self._requests]

    def _outcome(self, request: PendingRequest[WriteResult]) -> Outcome:
        if request.answer is None:
            return request.failure()
        try:
            return self._codec.decide(request.operation, request.command, request.answer)
        except (RetryLater, TrioExtremeError) as error:
            return failure_of(error, request.operation.event_ids)


def failure_of(error: RetryLater | TrioExtremeError, event_ids: Sequence[UUID]) -> TrioExtremeError:
    """Return the outcome of an append whose answer is this error."""
    cause = error.error if isinstance(error, RetryLater) else error
    if isinstance(error, ProtocolError) or (isinstance(error, RetryLater) and error.executed):
        return in_doubt(cause, event_ids)
    return cause.with_traceback(None)


def in_doubt(cause: TrioExtremeError, event_ids: Sequence[UUID]) -> OutcomeUnknown:
    unknown = OutcomeUnknown(f"the server may or may not have done it: {cause}", event_ids)
    unknown.__cause__ = cause
    return unknown
