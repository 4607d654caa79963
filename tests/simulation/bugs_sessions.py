"""Planted bugs of sessions: the order of sending, and leaks after a connection."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import trio

from tests.simulation.planting import bug
from trio_extreme.engine import order
from trio_extreme.engine.codec import ANONYMOUS
from trio_extreme.engine.pending import PendingRequest, State
from trio_extreme.engine.session import Session
from trio_extreme.tcp.outbox import Outbox
from trio_extreme.tcp.session import TcpSession
from trio_extreme.wire.framing import FrameBuffer


@bug
def buffer_kept_across_sessions():
    """Half a frame of the last session stands before the first bytes of the next."""
    init = TcpSession.__init__
    buffers: dict[Any, Any] = {}

    def keep(self, context, stream):
        init(self, context, stream)
        counters = context.counters
        # The counters are kept too, so that no other connection gets their id.
        self._buffer, _ = buffers.setdefault(id(counters), (self._buffer, counters))

    with patch.object(TcpSession, "__init__", keep):
        yield


@bug
def heartbeats_behind_requests():
    """Urgent frames wait among the requests."""

    def put_last(self, frame):
        ((command, _, correlation, payload),) = FrameBuffer().feed(frame)
        fields = {"command": command, "correlation": correlation, "payload": bytes(payload), "size": len(frame)}
        self.put(SimpleNamespace(send=lambda now, timeout: True, credentials=ANONYMOUS, **fields))

    with patch.object(Outbox, "put_urgent", put_last):
        yield


@bug
def silence_not_noticed():
    """Silence of the server is never noticed."""

    async def doze(self):
        await trio.sleep_forever()

    with patch.object(Session, "_watch", doze):
        yield


@bug
def limiter_leaks_on_cancellation():
    """A cancelled request keeps its place in the limiter."""
    abandon = PendingRequest.abandon

    def keep_inside(self):
        self.limiter.in_flight += self.state is State.SENT
        abandon(self)

    with patch.object(PendingRequest, "abandon", keep_inside):
        yield


@bug
def id_used_again():
    """An attempt has the correlation id of the one before, so that a late answer to that one finds it."""
    submit = TcpSession.submit

    def keep_id(self, request):
        before = request.correlation
        if before and any(before):
            self._next_correlation, following = (lambda: before), self._next_correlation
            submit(self, request)
            self._next_correlation = following
        else:
            submit(self, request)

    with patch.object(TcpSession, "submit", keep_id):
        yield


@bug
def queue_lost_with_its_session():
    """A request that still waited for the writer when its session ended is not sent by the next."""
    lose = PendingRequest.lose

    def leave_there(self, cause):
        if self.state is not State.QUEUED:
            lose(self, cause)

    with patch.object(PendingRequest, "lose", leave_there):
        yield


@bug
def last_come_first_sent():
    """A new session sends the waiting changes of a stream in the wrong order."""
    with patch.object(order, "_ticket", lambda request: -request.ticket):
        yield
