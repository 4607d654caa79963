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
from string import punctuation
from urllib.parse import quote

import trio
from google.protobuf.message import DecodeError

from trio_extreme.gateway import groups
from trio_extreme.gateway.appends import Appends, delete_stream
from trio_extreme.gateway.exchange import Exchange, Request
from trio_extreme.gateway.pages import Pages
from trio_extreme.gateway.refusals import SUBSCRIBING, refuse
from trio_extreme.gateway.subscriptions import subscribe
from trio_extreme.gateway.unanswered import UnansweredAppends
from trio_extreme.grpc.calls import CallFailed
from trio_extreme.grpc.http2 import RequestReset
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

    def __init__(self, exchange: Exchange, unanswered: UnansweredAppends, deadline: float) -> None:
        self._exchange = exchange
        self._http = exchange.http
        self._unanswered = unanswered
        self._deadline = deadline
        # Shielded like the engine, which still sends the last acks of a block that was cancelled.
        self._scope = trio.CancelScope(shield=True)
        self._error: Exception | None = None
        self._nursery: trio.Nursery
        self._pages = Pages(unanswered)
        self._frames = FrameBuffer(_MAX_FRAME, lambda _correlation, _length: None)
        # The last credentials on the wire, and their header.
        self._credentials = (b"", "")
        self._appends: dict[tuple[str, bool], Appends] = {}
        self._subscriptions: dict[bytes, tuple[Request, trio.CancelScope]] = {}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until the stream is closed or the server ends the connection. Leaves no task."""
        with self._scope:
            async with open_plain_nursery() as self._nursery:
                self._nursery.start_soon(self._pages.cancel_idle_calls)
                try:
                    await self._http.run(task_status=task_status)
                finally:
                    self._exchange.end()
                    self._nursery.cancel_scope.cancel()

    # --- for the engine

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Carry out the requests in these frames, or begin to."""
        for command, flags, correlation, bodies in self._frames.feed_batches(bytes(data)):
            for body in bodies:
                if self._http.error is not None:
                    raise trio.BrokenResourceError from self._http.error
                authorization, rest = self._authorize(body) if flags & AUTHENTICATED else ("", body)
                try:
                    await self._dispatch(Request(self._exchange, command, correlation, rest, authorization, []))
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
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """End the session, without waiting for its tasks."""
        self._scope.cancel()

    # --- requests

    def _authorize(self, body: bytes) -> tuple[str, bytes]:
        """Return the header for the credentials at the start of this body, and the rest of it."""
        known, header = self._credentials
        if known and body.startswith(known):
            return header, body[len(known) :]
        credentials, rest = decode_credentials(body, tokens=True)
        if credentials.token:
            header = f"Bearer {credentials.token}"
        else:
            header = "Basic " + b64encode(f"{credentials.login}:{credentials.password}".encode()).decode()
        self._credentials = body[: len(body) - len(rest)], header
        return header, rest

    async def _dispatch(self, request: Request) -> None:
        command = request.command
        if command == Command.WRITE_EVENTS:
            await self._append(request)
        elif command == Command.IDENTIFY_CLIENT:
            name = request.decode().connection_name.strip()
            self._exchange.headers["connection-name"] = quote(name, safe=f" {punctuation}")
            request.reply(Command.CLIENT_IDENTIFIED)
        elif command in (Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS):
            if request.correlation in self._subscriptions:
                await groups.acknowledge(self._subscriptions[request.correlation][0], request)
        elif command in SUBSCRIBING:
            self._subscribe(request)
        elif command == Command.UNSUBSCRIBE_FROM_STREAM:
            await self._unsubscribe(request.correlation)
        elif command != Command.HEARTBEAT_RESPONSE:
            self._nursery.start_soon(self._answer, request)

    @contextmanager
    def _serving(self, request: Request) -> Iterator[None]:
        """Turn the errors of a request's calls into its answer, or into the end of the session."""
        try:
            yield
        except CallFailed as failure:
            request.reply(*refuse(request.command, failure))
        except RequestReset as error:
            if self._http.error is None:
                self._error = error
            self.close()
        except (DecodeError, ValueError) as error:
            self._error = RequestReset(f"the server's answer cannot be decoded: {error}")
            self.close()
        finally:
            for call in request.calls:
                call.cancel()

    async def _append(self, request: Request) -> None:
        message = schema.WriteEvents.FromString(request.body)
        if message.event_stream_id.startswith("$$"):
            self._pages.discard(message.event_stream_id[2:])
        key = (request.authorization, message.require_master)
        appends = self._appends.get(key)
        if appends is None:
            if len(self._appends) >= _MAX_WRITERS:
                self._appends.pop(next(iter(self._appends))).end_when_idle(self._deadline)
            call = await request.open_call("Streams/BatchAppend", requires_leader=key[1])
            appends = self._appends[key] = Appends(self._exchange, call, self._unanswered)
            request.body = b""  # The call outlives this append, which may be large.
            self._nursery.start_soon(self._serve_appends, request, key, appends)
        await appends.send(request.correlation, message)

    async def _serve_appends(self, request: Request, key: tuple[str, bool], appends: Appends) -> None:
        with self._serving(request):
            await appends.run()
        if self._appends.get(key) is appends:
            del self._appends[key]

    def _subscribe(self, request: Request) -> None:
        if len(self._subscriptions) >= self._http.max_requests * _FOR_SUBSCRIPTIONS:
            text = (
                f"this connection has {len(self._subscriptions)} subscriptions, and the server allows only "
                f"{self._http.max_requests} gRPC calls at a time: open another connection for more subscriptions"
            )
            request.reply(Command.BAD_REQUEST, text.encode())
            return
        # Registered before its task starts, because the next frame may unsubscribe.
        self._subscriptions[request.correlation] = entry = request, trio.CancelScope()
        self._nursery.start_soon(self._serve_subscription, *entry)

    async def _serve_subscription(self, request: Request, scope: trio.CancelScope) -> None:
        serve = groups.consume if request.command == Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION else subscribe
        with scope, self._serving(request):
            await serve(request)
        self._subscriptions.pop(request.correlation, None)

    async def _unsubscribe(self, correlation: bytes) -> None:
        if correlation in self._subscriptions:
            request, scope = self._subscriptions.pop(correlation)
            if request.has_acked:
                # The end of a call or of the connection discards acks that have not arrived yet.
                await self._http.ping()
            # No answer: the engine needs none, and would take it for a sign of life from the server.
            scope.cancel()

    async def _answer(self, request: Request) -> None:
        """Carry out a request that has a call of its own. If it times out, the engine reports that itself."""
        command = request.command
        with trio.move_on_after(self._deadline), self._serving(request):  # noqa: ASYNC912 - it only limits the calls
            if command in READS:
                await self._pages.answer(request)
            elif command == Command.HEARTBEAT_REQUEST:
                await self._http.ping()
                request.reply(Command.HEARTBEAT_RESPONSE)
            elif command == Command.PING:
                # Servers check the credentials of every call, and everybody may read the gossip.
                await request.ask("Gossip/Read")
                request.reply(Command.PONG, request.body)
            elif command == Command.DELETE_STREAM:
                message = request.decode()
                request.reply(Command.DELETE_STREAM_COMPLETED, await delete_stream(request, message))
                self._pages.discard(message.event_stream_id)
            elif command in groups.CHANGES:
                await groups.change_group(request)
            elif command == Command.SCAVENGE_DATABASE:
                answer = await request.ask("Operations/StartScavenge", options={"thread_count": 1})
                started = schema.ScavengeDatabaseResponse(result=answer.scavenge_result, scavengeId=answer.scavenge_id)
                request.reply(Command.SCAVENGE_DATABASE_COMPLETED, started)
            else:
                what = "explicit transactions" if command in _TRANSACTIONS else f"command 0x{command:02X}"
                request.reply(Command.BAD_REQUEST, f"servers have no {what} over gRPC".encode())
