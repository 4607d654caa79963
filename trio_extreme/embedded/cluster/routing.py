"""Decides if a node of a cluster serves a request, refuses it or forwards it to the master.

See docs/internals/protocol.md, 1.4.
"""

from collections.abc import Callable
from functools import partial

import trio

from trio_extreme.embedded.cluster.gossip import Endpoints
from trio_extreme.embedded.cluster.peer import Peer
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.network.scheduler import Scheduler
from trio_extreme.embedded.requests.clients import COMPLETED, Client, Request
from trio_extreme.embedded.requests.scavenge_history import ScavengeHistory
from trio_extreme.embedded.requests.writing import INVALID
from trio_extreme.embedded.service import ABOUT_GROUPS, ACKS, reply_not_ready
from trio_extreme.embedded.versions import ServerVersion
from trio_extreme.embedded.web.http import Later
from trio_extreme.model.values import ANY, STREAM_EXISTS
from trio_extreme.net import http
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command
from trio_extreme.wire.framing import FrameBuffer

LATENCY = 0.001
"""Seconds from one node to another."""
_FORWARD_TIMEOUT = 4.3
"""Seconds to wait for the master: the servers' timeouts for preparing and committing, and 300 ms."""

_NO_NUMBERS = {"first_event_number": INVALID, "last_event_number": INVALID}
_WRITES: dict[Command, dict[str, int]] = {
    Command.WRITE_EVENTS: {**_NO_NUMBERS, "prepare_position": INVALID, "commit_position": 0},
    Command.DELETE_STREAM: {"prepare_position": -1, "commit_position": -1},
    Command.TRANSACTION_START: {"transaction_id": -1},
    Command.TRANSACTION_WRITE: {},
    Command.TRANSACTION_COMMIT: {**_NO_NUMBERS, "prepare_position": 0, "commit_position": 0},
}
"""The requests that replicas forward, with the fields of the reply if that times out."""
_ALMOST_MASTER = (State.RESIGNING, State.PRE_MASTER)
"""In these states a node serves the reads that require the master, although its log may still grow."""
_FOR_BROWSERS = ("access-control-allow-headers", "Content-Type, Authorization, ES-ExpectedVersion")
"""Part of a header that servers add to their pages. By it, a client can tell their refusal from that of a proxy."""


class Router:
    """Routes the requests of one node. `find_master` returns the node that a majority follows."""

    def __init__(self, peer: Peer, scheduler: Scheduler, find_master: Callable[[], Peer | None]) -> None:
        self._peer = peer
        self._after = scheduler.after
        self._find_master = find_master

    def admits(self, request: Request) -> bool:
        """Return whether to serve a request here. If not, it was refused, forwarded or ignored, as servers do."""
        peer = self._peer
        is_write, is_about_group = request.command in _WRITES, request.command in ABOUT_GROUPS
        if peer.leads:
            if is_write:
                peer.commit_inherited()
            return True
        if is_write and peer.under_way is not None:
            # A repeat changes nothing here, but the next master would not recognise it.
            if self._is_repeat(request):
                return True
            peer.under_way.append(request)
            return False
        requires_master = getattr(request.message, "require_master", False) or is_about_group
        if not (is_write or is_about_group) and (not requires_master or peer.service.role in _ALMOST_MASTER):
            return request.command not in ACKS
        if not peer.follows:
            reply_not_ready(request)
        elif requires_master or peer.service.is_read_only:
            # A node that knows no master names itself.
            master = (peer.master or peer).node
            request.reply(Command.NOT_HANDLED, name_master(master.endpoints, master.store.version))
        else:
            self._forward(request)
        return False

    def _is_repeat(self, request: Request) -> bool:
        """Return whether this is an append without a number whose first event the node remembers."""
        message = request.message
        if not isinstance(message, schema.WriteEvents) or message.expected_version not in (ANY, STREAM_EXISTS):
            return False
        recent = self._peer.service.store._recent  # noqa: SLF001 - hidden only from users
        return any(recent.has(event.event_id, message.event_stream_id) for event in message.events[:1])

    def _forward(self, request: Request) -> None:
        """Send a write to the master and pass its reply on. After a timeout, it may or may not have happened."""
        peer, deaths, is_answered = self._peer, self._peer.deaths, False

        def answer(frame: bytes | None) -> None:
            nonlocal is_answered
            if is_answered or peer.deaths != deaths:
                return
            is_answered = True
            if frame is None:
                reply_timeout(request, "ForwardTimeout", "Forwarding timeout")
                return
            ((command, _, _, payload),) = FrameBuffer().feed(frame)
            if command == Command.TRANSACTION_COMMIT_COMPLETED:
                message = schema.TransactionCommitCompleted.FromString(bytes(payload))
                # Replicas do not pass the positions on.
                message.prepare_position = message.commit_position = 0
                request.complete(message)
            else:
                request.client.send(frame)

        def reach_master() -> None:
            master = self._find_master()
            if master is None and peer.master is not None and peer.master.service.role in _ALMOST_MASTER:
                master = peer.master
            if master is None or not (peer.is_present and master.is_present):
                return

            def send_back(frame: bytes) -> None:
                master.committer.call_when_durable(lambda: self._after(LATENCY, partial(answer, frame)))

            # The master encodes its reply for the client.
            relay = Client(master.node.store.version, send_back, lambda: None, is_call=request.client.is_call)
            relay.protocol_version = request.client.protocol_version
            relayed = request._replace(client=relay)
            if master.service.admits is not None and master.service.admits(relayed):
                master.service.perform(relayed)

        self._after(_FORWARD_TIMEOUT, partial(answer, None))
        self._after(LATENCY, reach_master)

    def find_scavenge_history(self) -> ScavengeHistory | None:
        """Return where this node reports its scavenges, or None while it reaches no master."""
        master = self._find_master()
        return master.service.scavenging.history if master is not None and self._peer.is_present else None

    def ask_master(self, request: http.Request) -> http.Response | Later | None:
        """Return the master's reply to a request for a page, or None if this node replies itself.

        If the master is missing, servers answer 500 while they still try to reach it, and then 503.
        """
        peer = self._peer
        if peer.leads:
            return None
        master = peer.master if peer.follows else None
        missing = [] if master is None else [each for each in (peer, master) if not each.is_present]
        if any(trio.current_time() < each.unnoticed_until for each in missing):
            return http.Response(500, (_FOR_BROWSERS,))
        is_change = request.method != "GET"
        if master is None or missing or (is_change and not master.leads):
            # Its own log has the accounts, but it may not change them.
            reads_users = not is_change and request.target.startswith("/users")
            return None if reads_users else http.Response(503, (_FOR_BROWSERS,))
        answer = master.node.web.answer(request)
        # Replicas do not pass the encoding on.
        headers = tuple((name, value.removesuffix("; charset=utf-8")) for name, value in answer.headers)
        response = http.Response(answer.status, headers, answer.body)
        return partial(_once_durable, master, master.committer.written, response) if is_change else response


async def _once_durable(master: Peer, written: int, response: http.Response) -> http.Response:
    """Return the reply to a change when a majority has that, or 500 if the master goes missing before."""
    await master.committer.wait_durable()
    return response if master.committer.durable >= written else http.Response(500, (_FOR_BROWSERS,))


def reply_timeout(request: Request, result: str, text: str) -> None:
    """Tell a client that its write may or may not happen."""
    fields: dict[str, object] = {"result": result, "message": text}
    if request.command in (Command.TRANSACTION_WRITE, Command.TRANSACTION_COMMIT):
        fields["transaction_id"] = request.message.transaction_id
    request.complete(MESSAGES[COMPLETED[request.command]](**fields, **_WRITES[request.command]))


def name_master(master: Endpoints, version: ServerVersion) -> schema.NotHandled:
    """Return the reply that sends a client to the master.

    Servers have one TCP port since 20.6 and name either the plain or the secure one. Earlier servers name both.
    """
    host, tcp, http, secure_tcp = master
    info = schema.NotHandled.MasterInfo(external_http_address=host, external_http_port=http)
    if not (secure_tcp and version.has_one_http_endpoint):
        info.external_tcp_address, info.external_tcp_port = host, tcp
    if secure_tcp:
        info.external_secure_tcp_address, info.external_secure_tcp_port = host, secure_tcp
    reason = schema.NotHandled.NotHandledReason.NotMaster
    return schema.NotHandled(reason=reason, additional_info=info.SerializeToString())
