"""A batch of appends as one request with many frames. A request for each would take three times as long."""

from collections.abc import Callable, Sequence

from trio_extreme.engine.batch import Arguments, Batch, Outcome, failure_of, in_doubt
from trio_extreme.engine.codec import Codec, EncodedCredentials
from trio_extreme.engine.pending import QUEUED, SENT, SessionRequest
from trio_extreme.errors import TrioExtremeError
from trio_extreme.model.events import JSON_CONTENT
from trio_extreme.model.values import Position, WriteResult
from trio_extreme.operations.base import Operation, RetryLater
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.writing import Append
from trio_extreme.wire import schema
from trio_extreme.wire.commands import PARSE_ERRORS, Command
from trio_extreme.wire.framing import FrameBatch, encode_head

_WRITE = int(Command.WRITE_EVENTS)
_WRITTEN = int(Command.WRITE_EVENTS_COMPLETED)


class Frames(Operation[None]):
    """Frames that are encoded already."""

    resend = Resend.NEVER

    def __init__(self, data: bytes) -> None:
        self.data = data


class PendingFrames(SessionRequest[None], Batch):
    """The frames of a batch. It is registered under the id of each, and `release` undoes that."""

    def __init__(
        self,
        appends: Sequence[Arguments],
        correlations: Sequence[bytes],
        credentials: EncodedCredentials,
        codec: Codec,
        release: Callable[[Sequence[bytes]], None],
    ) -> None:
        super().__init__(Frames(_encode(appends, correlations, credentials.data)), credentials, codec)
        self.correlations = correlations
        self._appends = appends
        self._codec = codec
        self._release = release
        self._answers: dict[bytes, FrameBatch] = {}

    def take(self, frames: FrameBatch) -> None:
        """Keep the answer to one append."""
        self._answers[frames[2]] = frames
        if len(self._answers) == len(self.correlations):
            self._release(self.correlations)
            self.deliver((None, None))

    @property
    def progress(self) -> object:
        return self.state, len(self._answers)

    async def answered(self) -> None:
        await self.event.wait()

    def withdraw(self, cause: TrioExtremeError, *, only_unsent: bool = False) -> None:
        if self.state is QUEUED or (self.state is SENT and not only_unsent):
            self._release(self.correlations)
            self.fail(cause)

    def outcomes(self) -> list[Outcome]:
        outcomes: list[Outcome] = []
        parse = schema.WriteEventsCompleted.FromString
        for index, frames in enumerate(map(self._answers.get, self.correlations)):
            try:
                done = parse(frames[3][0]) if frames and frames[0] == _WRITTEN else None
            except PARSE_ERRORS:
                done = None
            if done is None or done.result or (commit := done.commit_position) < 0:
                outcomes.append(self._unusual_outcome(index, frames))
            else:
                position = Position(commit, done.prepare_position)
                outcomes.append(WriteResult(done.first_event_number, done.last_event_number, position))
        return outcomes

    def _unusual_outcome(self, index: int, frames: FrameBatch | None) -> Outcome:
        append = Append(*self._appends[index], require_master=True)
        if frames is None:
            assert self.error is not None
            return in_doubt(self.error, append.event_ids) if self.doubtful else self.failure()
        try:
            return self._codec.decide(append, _WRITE, (frames[0], frames[3][0]))
        except (RetryLater, TrioExtremeError) as error:
            return failure_of(error, append.event_ids)


def _encode(appends: Sequence[Arguments], correlations: Sequence[bytes], credentials: bytes) -> bytes:
    """Return the frames, as `encode_append` and the writer would make them, with fewer calls."""
    parts: list[bytes] = []
    for (stream, events, expected), correlation in zip(appends, correlations, strict=True):
        message = schema.WriteEvents()
        message.event_stream_id = stream
        message.expected_version = expected
        message.require_master = True
        for event in events:
            new = message.events.add()
            new.event_id = event.id_bytes
            new.event_type = event.type
            new.data_content_type = JSON_CONTENT if event.is_json else 0
            new.metadata_content_type = 0
            new.data = event.data
            new.metadata = event.metadata
        payload = message.SerializeToString()
        parts += (encode_head(_WRITE, correlation, len(payload), credentials), payload)
    return b"".join(parts)
