"""One node of a cluster: its role, and its copy of the log."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from trio_extreme.embedded.cluster.gossip import Epoch, Member
from trio_extreme.embedded.cluster.log_copy import LogCopy
from trio_extreme.embedded.cluster.majority import MajorityCommitter
from trio_extreme.embedded.cluster.routing import FOLLOWING, Verdict, name_master, route
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.node import Node
from trio_extreme.embedded.requests.clients import Request
from trio_extreme.embedded.service import Service
from trio_extreme.net import http
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command


class Peer:
    """A node and its log. `forward` sends a client's request to the master."""

    def __init__(
        self,
        node: Node,
        service: Service,
        copy: LogCopy,
        committer: MajorityCommitter,
        forward: Callable[[Peer, Request], None],
    ) -> None:
        self.node = node
        self.service = service
        self.copy = copy
        self.committer = committer
        #: The node that it considers the master.
        self.master: Peer | None = None
        #: True if the other nodes reach it.
        self.is_present = True
        #: True if it is cut off from the other nodes. Clients still reach it.
        self.is_isolated = False
        #: The number of batches that a majority has, as far as it was told.
        self.confirmed = 0
        #: Seconds that it waits before it shows a confirmed batch.
        self.lag = 0.0
        #: How often it had died when the cluster last checked.
        self.deaths = 0
        #: The other nodes as it last saw them, if it was cut off.
        self.memory: Sequence[Member] = ()
        self._forward = forward
        service.admits = self.admits
        node.web.ask_master = self.ask_master

    def __repr__(self) -> str:
        return f"<Peer {self.node.port}, {self.role.name}{'' if self.is_present else ', not present'}>"

    @property
    def role(self) -> State:
        """Its state in the cluster."""
        return self.service.role

    @role.setter
    def role(self, role: State) -> None:
        self.service.role = role

    @property
    def leads(self) -> bool:
        """True if it considers itself the master."""
        return self.role is State.MASTER

    def admits(self, request: Request) -> bool:
        """Return whether to serve a request here. If not, it was refused, forwarded or ignored, as servers do."""
        requires_master = getattr(request.message, "require_master", False)
        verdict = route(self.role, request.command, requires_master=requires_master)
        if verdict is Verdict.FORWARD:
            self._forward(self, request)
        elif verdict is Verdict.NOT_READY:
            request.reply(Command.NOT_HANDLED, schema.NotHandled(reason=schema.NotHandled.NotHandledReason.NotReady))
        elif verdict is Verdict.NOT_MASTER:
            # A node that knows no master names itself.
            master = self.master or self
            request.reply(Command.NOT_HANDLED, name_master(master.node.endpoints, self.service.store.version))
        return verdict is Verdict.SERVE

    def ask_master(self, request: http.Request) -> http.Response | None:
        """Return the master's reply to a request for a page, or None if this node replies itself."""
        if self.leads:
            return None
        if self.master is None or self.role not in FOLLOWING:
            # Its own log has the accounts, but it may not change them.
            reads_users = request.method == "GET" and request.target.startswith("/users")
            return None if reads_users else http.Response(503)
        answer = self.master.node.web.answer(request)
        # Replicas do not pass the encoding on.
        headers = tuple((name, value.removesuffix("; charset=utf-8")) for name, value in answer.headers)
        return http.Response(answer.status, headers, answer.body)

    # Its log

    def lead(self, epoch: Epoch, confirmed: int) -> None:
        """Become the master. A majority has the first `confirmed` batches of its log."""
        # This comes first, so that no reply depends on a batch that a majority does not have.
        self.committer.lead(confirmed)
        self._show(len(self.copy.journal))
        self.master, self.node.epoch, self.copy.epoch = self, epoch, epoch.number
        self.role = State.MASTER
        self.service.restart(crashed=False)

    def follow(self, master: Peer) -> None:
        """Follow this master, and remove the batches that it never had."""
        self.master, self.node.epoch = master, master.node.epoch
        self.role = State.PRE_REPLICA
        if self.copy.cut(self.copy.common(master.copy)):
            self._restart()

    def catch_up(self, master: Peer) -> None:
        """Copy the new batches of the master."""
        self.copy.receive(master.copy.journal[len(self.copy.journal) :])
        if self.role in FOLLOWING:
            self.role = State.REPLICA

    def show(self, confirmed: int) -> None:
        """Show the batches that a majority has. The master already shows everything."""
        if not self.leads:
            self._show(confirmed)

    def _show(self, count: int) -> None:
        while self.copy.shown < min(count, len(self.copy.journal)):
            batch = self.copy.show()
            self.service.store.follow(batch)
            self.service.hub.publish(batch.records)

    def resign(self) -> None:
        """Stop being the master. The batches that no majority has are lost, and then servers restart."""
        self.committer.resign()
        self.role = State.UNKNOWN
        self.service.groups.rest()
        if self.copy.cut(self.committer.durable):
            self._restart()

    def _restart(self) -> None:
        self.service.restart(crashed=False)
        self.node.cut_connections()

    def die(self) -> None:
        """Handle the end of its process: keep the journal, but forget the master."""
        if self.leads:
            self.committer.resign()
            self.copy.hide(self.committer.durable)
        self.master = None
        self.role = State.DISCOVERING
        self.service.groups.rest()
