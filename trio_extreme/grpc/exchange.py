"""The calls that are made for one request."""

from collections.abc import Callable, Coroutine
from math import inf
from typing import Any, NamedTuple, Protocol

import trio
from google.protobuf.message import Message

from trio_extreme.engine.codec import EncodedCredentials
from trio_extreme.engine.pending import DONE, PendingRequest
from trio_extreme.grpc.calls import CallNotProcessed, prefixed
from trio_extreme.grpc.channel import Channel
from trio_extreme.grpc.client_call import ClientCall
from trio_extreme.grpc.index_faults import IndexFaults
from trio_extreme.grpc.messages import METHODS
from trio_extreme.grpc.server_watch import ServerWatch
from trio_extreme.model.settings import Settings
from trio_extreme.operations.base import Feature, Operation
from trio_extreme.operations.persistent import Settlement

type GroupKey = tuple[str, str]
"""The stream and the name of a group."""

MAX_BODY = 1000 * 1024
"""Bytes that are sent in one call, unless a single message has more. By default nginx cuts a call after 1 MiB."""

MAX_UNPROCESSED = 5
"""How often in a row a call that the peer has not looked at is made again at once."""


class Features(NamedTuple):
    """A server's version, such as (23, 10, 7), and its methods, such as "streams/batchappend". Empty if unknown."""

    version: tuple[int, ...] = ()
    methods: frozenset[str] = frozenset()

    def has(self, feature: Feature) -> bool:
        major, minor, _ = map(int, feature.since.split("."))
        return self.version >= (major, minor)


class Carrier(Protocol):
    """The session, as the functions for each operation use it."""

    channel: Channel
    settings: Settings
    watch: ServerWatch
    requests: dict[Any, PendingRequest[Any]]
    acks_queued: int
    acks_arrived: int
    index_faults: IndexFaults

    def call(
        self, name: str, credentials: EncodedCredentials, *, leader: bool, request: PendingRequest[Any] | None = None
    ) -> ClientCall:
        """Return a new call of this method. `leader` requires the leader. A call that appends share has no request."""
        ...

    async def ask[T](self, operation: Operation[T], credentials: EncodedCredentials) -> T:
        """Return the value of another request."""
        ...

    async def features(self, credentials: EncodedCredentials) -> Features:
        """Return what the server says of itself."""
        ...

    def finish(self, correlation: int, value: object, error: Exception | None) -> None:
        """Give the request with this id its outcome."""

    def finish_denied(self, correlation: int, answer: object) -> None:
        """Give an append this denial if it is real, and otherwise have it sent again."""

    def wind_up(
        self,
        work: Callable[[], Coroutine[Any, Any, None]],
        *,
        group: GroupKey | None = None,
        seconds: float | None = None,
    ) -> None:
        """Do the last work on a call in a task of the session, within `seconds` or else `attempt_timeout`.

        `wound_up` waits for it if it is for a consumer of a `group`.
        """

    async def wound_up(self, group: GroupKey | None) -> None:
        """Wait for that work of one group, or of all."""

    def count(self, *, sent: int = 0, received: int = 0) -> None:
        """Add messages to the statistics."""


class Exchange:
    """One attempt of a request, which a function carries out in a task of its own. Its calls end with it."""

    def __init__(self, session: Carrier, request: PendingRequest[Any]) -> None:
        self.session = session
        self.request = request
        self.correlation: int = request.correlation
        self.credentials = request.credentials
        self.scope = trio.CancelScope()
        #: The consumer of a group sends acks and naks with this.
        self.acknowledge: Callable[[Callable[[], list[Settlement]]], None] | None = None
        self._calls: set[ClientCall] = set()

    def call(self, name: str, *messages: Message, leader: bool = False, end: bool = True) -> ClientCall:
        """Begin a call with these messages. The request counts as sent when the writer takes it."""
        call = self.session.call(name, self.credentials, leader=leader, request=self.request)
        self._calls.add(call)

        def make() -> bytes:
            if self.request.state is DONE and call in self._calls:
                self.cancel()
                return b""
            self.mark_sent()
            self.session.count(sent=len(messages))
            return b"".join(map(prefixed, messages))

        call.send_later(make, end=end)
        return call

    def mark_sent(self) -> None:
        if self.request.correlation == self.correlation:
            self.request.send(trio.current_time(), self.session.settings.attempt_timeout)

    def extend_attempt(self) -> None:
        """Give the attempt its whole time again, because its answer is arriving. The deadline of the call stays."""
        self.request.extend(trio.current_time() + self.session.settings.attempt_timeout)

    async def wait_for_stream(self, call: ClientCall) -> None:
        """Wait until a queued call has begun. That time does not count for the attempt: another would queue again."""
        self.lift_attempt_timeout()
        await call.begun()
        self.restore_attempt_timeout()

    def restore_attempt_timeout(self) -> None:
        """Undo `lift_attempt_timeout`, and give the attempt its whole time again."""
        self.request.expires = -inf
        self.extend_attempt()

    def lift_attempt_timeout(self) -> None:
        """Let an attempt that was sent last until the deadline of the call."""
        self.request.expires = self.request.deadline

    async def ask(self, name: str, *, leader: bool = False, **fields: Any) -> Any:
        """Return the answer of a call with one message each way. Raises the call's error, and `DecodeError`."""
        method = METHODS[name]
        message = method.request(**fields)
        attempts = 1
        while True:
            call = self.call(name, message, leader=leader)
            answer = b""
            try:
                while messages := await call.receive():
                    answer = messages[-1]
            except CallNotProcessed:
                if not self.may_call_again(attempts):
                    raise
                attempts += 1
            else:
                # `cancel` drops an answer that has just arrived, and an empty one must not be taken for it.
                await trio.lowlevel.checkpoint_if_cancelled()
                self.session.count(received=1)
                return method.response.FromString(answer)
            finally:
                self.close(call)

    async def require(self, feature: Feature) -> None:
        """Raise `Unsupported` if the server is older than this feature."""
        if not (await self.session.features(self.credentials)).has(feature):
            raise feature.missing()

    def may_call_again(self, attempts: int) -> bool:
        """True if a call that the peer has not looked at this many times should be made again at once."""
        return attempts < MAX_UNPROCESSED and self.session.channel.error is None

    def adopt(self, call: ClientCall) -> None:
        """Let a released call end with this exchange after all."""
        self._calls.add(call)

    def release(self, call: ClientCall) -> None:
        """Let a call outlive this exchange."""
        self._calls.discard(call)

    def close(self, call: ClientCall) -> None:
        self._calls.discard(call)
        call.cancel()

    def cancel(self) -> None:
        """End the task and the calls. What the writer has not taken is never sent."""
        self.scope.cancel()
        self.close_calls()

    def close_calls(self) -> None:
        while self._calls:
            self._calls.pop().cancel()
