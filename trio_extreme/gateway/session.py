"""A connection to a gRPC server that behaves like a TCP stream to a server of the older protocol.

The engine sends frames and receives frames, as from every server; in between, they become calls. So retries, catch-up,
listeners and everything else that keeps the engine's promises work unchanged.

Rule 1: a write is reported as refused only if it surely was. In doubt, the answer is a commit timeout or the session
ends, and the engine finds out whether it may retry.
Rule 2: the tasks of a session end with it, and the calls of a request end with that.
Rule 3: servers allow 100 calls at a time. More have to wait, so calls that stay open must never take them all.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager

import trio
from google.protobuf.message import DecodeError

from trio_extreme.gateway import groups
from trio_extreme.gateway.appends import Appends, deleted, encode_delete
from trio_extreme.gateway.calls import CallFailed
from trio_extreme.gateway.exchange import Exchange, Request
from trio_extreme.gateway.pages import Pages
from trio_extreme.gateway.refusals import SUBSCRIBING, refuse
from trio_extreme.gateway.subscriptions import Subscription
from trio_extreme.gateway.unanswered import UnansweredAppends
from trio_extreme.grpc.http2 import Http2Connection, RequestReset
from trio_extreme.grpc.messages import google, operations, shared
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.wire import schema
from trio_extreme.wire.commands import READS, Command
from trio_extreme.wire.framing import AUTHENTICATED, FrameBuffer, decode_credentials

_MAX_FRAME = 1 << 30
_MAX_WRITERS = 4
"""The number of users that keep a call for appends open."""
_FOR_SUBSCRIPTIONS = 0.8
"""The share of a connection's calls that subscriptions may take."""
_TRANSACTIONS = frozenset((Command.TRANSACTION_START, Command.TRANSACTION_WRITE, Command.TRANSACTION_COMMIT))


class GrpcSession(trio.abc.Stream):
    """The stream that the engine uses. `run` serves it until it is closed or the server hangs up."""

    def __init__(
        self, stream: trio.abc.Stream, authority: str, unanswered: UnansweredAppends, *, secure: bool, deadline: float
    ) -> None:
        self._http = Http2Connection(stream)
        self._authority = authority
        self._unanswered = unanswered
        self._secure = secure
        self._deadline = deadline
        # Shielded like the engine, which still sends the last acks of a block that was cancelled.
        self._scope = trio.CancelScope(shield=True)
        self._error: Exception | None = None
        self._exchange: Exchange
        self._pages: Pages
        self._frames = FrameBuffer(_MAX_FRAME, lambda _correlation, _length: None)
        # The last credentials on the wire, and their header.
        self._credentials = (b"", b"")
        self._appends: dict[tuple[bytes, bool], Appends] = {}
        self._followed: dict[bytes, tuple[Subscription | groups.Consumer, trio.CancelScope]] = {}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until the stream is closed or the server ends the connection. Leaves no task."""
        with self._scope:
            async with open_plain_nursery() as nursery:
                self._exchange = Exchange(self._http, nursery, self._authority, secure=self._secure)
                self._pages = Pages(self._exchange, self._unanswered)
                try:
                    await self._http.run(task_status=task_status)
                finally:
                    self._exchange.end()
                    nursery.cancel_scope.cancel()

    # --- for the engine

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Carry out the requests in these frames, or begin to."""
        for command, flags, correlation, bodies in self._frames.feed_batches(bytes(data)):
            for body in bodies:
                if self._http.error is not None:
                    raise trio.BrokenResourceError from self._http.error
                authorization, rest = self._authorize(body) if flags & AUTHENTICATED else (b"", body)
                try:
                    await self._begin(Request(command, correlation, rest, authorization, []))
                except RequestReset as error:
                    raise trio.BrokenResourceError from error
        await trio.lowlevel.checkpoint()

    async def wait_send_all_might_not_block(self) -> None:
        """Return at once: requests are taken as they come."""
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:  # noqa: ARG002 - frames come whole
        """Return the frames of all answers since the last call, or b"" once the connection has ended."""
        frames = await self._exchange.take_frames()
        if not frames and self._error is not None:
            raise trio.BrokenResourceError from self._error
        return frames

    async def aclose(self) -> None:
        """End the session."""
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """End the session, without waiting for its tasks."""
        self._scope.cancel()

    # --- requests

    def _authorize(self, body: bytes) -> tuple[bytes, bytes]:
        """Return the header for the credentials at the start of this body, and the rest of it."""
        known, header = self._credentials
        if known and body.startswith(known):
            return header, body[len(known) :]
        credentials, rest = decode_credentials(body, tokens=True)
        if credentials.token:
            header = b"Bearer " + credentials.token.encode()
        else:
            header = b"Basic " + b64encode(f"{credentials.login}:{credentials.password}".encode())
        self._credentials = body[: len(body) - len(rest)], header
        return header, rest

    async def _begin(self, request: Request) -> None:
        command = request.command
        if command == Command.WRITE_EVENTS:
            await self._append(request)
        elif command == Command.IDENTIFY_CLIENT:
            self._exchange.name(schema.IdentifyClient.FromString(request.body).connection_name)
            self._exchange.reply(request.correlation, Command.CLIENT_IDENTIFIED)
        elif command in (Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS):
            consumer, _ = self._followed.get(request.correlation, (None, None))
            if isinstance(consumer, groups.Consumer):
                await consumer.settle(request)
        elif command in SUBSCRIBING:
            self._subscribe(request)
        elif command == Command.UNSUBSCRIBE_FROM_STREAM:
            await self._unsubscribe(request.correlation)
        elif command != Command.HEARTBEAT_RESPONSE:
            self._exchange.begin(self._answer, request)

    @contextmanager
    def _serving(self, request: Request) -> Iterator[None]:
        """Turn the errors of a request's calls into its answer, or into the end of the session."""
        try:
            yield
        except CallFailed as failure:
            self._exchange.reply(request.correlation, *refuse(request.command, failure))
        except RequestReset as error:
            if self._http.error is None:
                self._error = error
            self.close()
        except (DecodeError, ValueError) as error:
            self._error = RequestReset(f"the server's answer cannot be decoded: {error}")
            self.close()
        finally:
            request.cancel_calls()

    async def _append(self, request: Request) -> None:
        message = schema.WriteEvents.FromString(request.body)
        if message.event_stream_id.startswith("$$"):
            self._pages.discard(message.event_stream_id[2:])
        key = (request.authorization, message.require_master)
        appends = self._appends.get(key)
        if appends is None:
            if len(self._appends) >= _MAX_WRITERS:
                self._appends.pop(next(iter(self._appends))).end_when_idle(self._deadline)
            call = await self._exchange.call("streams.Streams/BatchAppend", request, requires_leader=key[1])
            appends = self._appends[key] = Appends(self._exchange, call, self._unanswered)
            self._exchange.begin(self._serve_appends, request._replace(body=b""), key, appends)
        await appends.send(request.correlation, message)

    async def _serve_appends(self, request: Request, key: tuple[bytes, bool], appends: Appends) -> None:
        with self._serving(request):
            await appends.run()
        if self._appends.get(key) is appends:
            del self._appends[key]

    def _subscribe(self, request: Request) -> None:
        if len(self._followed) >= self._http.max_requests * _FOR_SUBSCRIPTIONS:
            text = (
                f"this connection has {len(self._followed)} subscriptions, and the server allows only "
                f"{self._http.max_requests} gRPC calls at a time: open another connection for more subscriptions"
            )
            self._exchange.reply(request.correlation, Command.BAD_REQUEST, text.encode())
            return
        kind = groups.Consumer if request.command == Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION else Subscription
        # Registered before its task starts, because the next frame may unsubscribe.
        self._followed[request.correlation] = entry = kind(self._exchange, self._pages, request), trio.CancelScope()
        self._exchange.begin(self._follow, request, *entry)

    async def _follow(
        self, request: Request, followed: Subscription | groups.Consumer, scope: trio.CancelScope
    ) -> None:
        with scope, self._serving(request):
            await followed.run()
        self._followed.pop(request.correlation, None)

    async def _unsubscribe(self, correlation: bytes) -> None:
        if correlation in self._followed:
            followed, scope = self._followed.pop(correlation)
            if isinstance(followed, groups.Consumer) and followed.has_settled:
                # The end of a call or of the connection discards acks that have not arrived yet.
                await self._http.ping()
            # No answer: the engine needs none, and would take it for a sign of life from the server.
            scope.cancel()

    async def _answer(self, request: Request) -> None:
        """Carry out a request that has a call of its own. If it times out, the engine reports that itself."""
        with trio.move_on_after(self._deadline), self._serving(request):
            await self._perform(request)

    async def _perform(self, request: Request) -> None:
        exchange, command, correlation = self._exchange, request.command, request.correlation
        if command in READS:
            await self._pages.answer(request)
        elif command == Command.HEARTBEAT_REQUEST:
            await self._http.ping()
            exchange.reply(correlation, Command.HEARTBEAT_RESPONSE)
        elif command == Command.PING:
            # Servers check the credentials of every call, and everybody may read the gossip.
            await exchange.ask("gossip.Gossip/Read", shared.Empty(), google.Empty, request)
            exchange.reply(correlation, Command.PONG, request.body)
        elif command == Command.DELETE_STREAM:
            message = schema.DeleteStream.FromString(request.body)
            answer = await exchange.ask(*encode_delete(message), request, requires_leader=message.require_master)
            self._pages.discard(message.event_stream_id)
            exchange.reply(correlation, Command.DELETE_STREAM_COMPLETED, deleted(answer))
        elif command in groups.CHANGES:
            answer = await exchange.ask(*groups.encode_change(request), request)
            exchange.reply(correlation, command + 1, groups.changed(command))
        elif command == Command.SCAVENGE_DATABASE:
            wanted = operations.StartScavengeReq(options=operations.StartScavengeReq.Options(thread_count=1))
            answer = await exchange.ask("operations.Operations/StartScavenge", wanted, operations.ScavengeResp, request)
            started = schema.ScavengeDatabaseResponse(result=answer.scavenge_result, scavengeId=answer.scavenge_id)
            exchange.reply(correlation, Command.SCAVENGE_DATABASE_COMPLETED, started)
        else:
            what = "explicit transactions" if command in _TRANSACTIONS else f"command 0x{command:02X}"
            exchange.reply(correlation, Command.BAD_REQUEST, f"servers have no {what} over gRPC".encode())
