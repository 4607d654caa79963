"""One node of a cluster: its role, and its copy of the log."""

from collections.abc import Sequence
from random import Random

from trio_extreme.embedded.cluster.gossip import Epoch, Member
from trio_extreme.embedded.cluster.log_copy import LogCopy
from trio_extreme.embedded.cluster.majority import MajorityCommitter
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.node import Node, Options
from trio_extreme.embedded.requests.clients import Request


class Peer:
    """A node whose log begins as a copy of `genesis`."""

    def __init__(self, options: Options, index: int, genesis: LogCopy, random: Random) -> None:
        self.copy = LogCopy()
        self.copy.journal += genesis.journal
        self.copy.show()
        self.node = node = Node(options, self.copy, random, index=index)
        self.service, self.scheduler, committer = node._service, node._scheduler, node._committer  # noqa: SLF001 - hidden only from users
        assert isinstance(committer, MajorityCommitter)
        self.committer = committer
        #: The node that it considers the master.
        self.master: Peer | None = None
        #: True if the other nodes reach it.
        self.is_present = True
        #: When it last went missing.
        self.missing_since = 0.0
        #: After it has gone missing: until when requests for pages are still passed on to it, or by it.
        self.unnoticed_until = 0.0
        #: True if it is cut off from the other nodes. Clients still reach it.
        self.is_isolated = False
        #: The nodes that were last cut off together, including this one.
        self.island: Sequence[Peer] = ()
        #: The number of batches that a majority has, as far as it was told.
        self.confirmed = 0
        #: Seconds that it waits before it shows a confirmed batch.
        self.lag = 0.0
        #: How often it had died when the cluster last checked.
        self.deaths = 0
        #: The other nodes as it last saw them, if it was cut off.
        self.last_members: Sequence[Member] = ()
        #: While it begins to resign: the writes that it has taken and will not commit.
        self.under_way: list[Request] | None = None
        #: Writes that were under way at its predecessor, and that it has yet to commit.
        self.inherited: Sequence[Request] = ()
        # True if it has dropped batches while it was cut off, and still has the connections that wait for them.
        self._is_restart_due = False

    def __repr__(self) -> str:
        return f"<Peer {self.node.port}, {self.service.role.name}{'' if self.is_present else ', not present'}>"

    @property
    def leads(self) -> bool:
        """True if it considers itself the master."""
        return self.service.role is State.MASTER

    @property
    def follows(self) -> bool:
        """True if it is a replica, or about to become one."""
        return self.service.role in (State.PRE_REPLICA, State.CATCHING_UP, State.REPLICA)

    def reaches(self, other: Peer | None) -> bool:
        """Return whether a running node is cut off together with this one."""
        if other is None or other.node.faults.is_away:
            return False
        return self.is_isolated and other.is_isolated and other.island is self.island

    def lead(self, epoch: Epoch, confirmed: int) -> None:
        """Become the master. A majority has the first `confirmed` batches of its log."""
        if self._is_restart_due:
            self._truncate(len(self.copy.journal))
        # This comes first, so that no reply depends on a batch that a majority does not have.
        self.committer.lead(confirmed)
        self._show(len(self.copy.journal))
        self.master, self.node.epoch, self.copy.epoch = self, epoch, epoch.number
        self.service.role, self.service.has_users = State.MASTER, True
        self.service.restart(crashed=False)
        self.service.load_rules()

    def commit_inherited(self) -> None:
        """Carry out the writes of its predecessor, without answering them or remembering their event ids."""
        writes, self.inherited = self.inherited, ()
        for request in writes:
            self.service.perform_unanswered(request)
        if writes:
            self.service.store.restart(crashed=False)

    def follow(self, master: Peer) -> None:
        """Follow this master, and remove the batches that it never had."""
        self.master, self.node.epoch = master, master.node.epoch
        self.service.role = State.PRE_REPLICA
        self._truncate(self.copy.common(master.copy))

    def catch_up(self, master: Peer) -> None:
        """Copy the new batches of the master."""
        self.copy.journal += master.copy.journal[len(self.copy.journal) :]
        self.service.has_users = True
        if self.follows:
            self.service.role = State.CATCHING_UP if self.service.is_starting else State.REPLICA

    def show(self, confirmed: int) -> None:
        """Show the batches that a majority has. The master already shows everything."""
        if not self.leads:
            self._show(confirmed)
        if self.service.role is State.CATCHING_UP:
            self.service.role = State.REPLICA
            self.service.load_rules()

    def _show(self, count: int) -> None:
        while self.copy.shown < min(count, len(self.copy.journal)):
            batch = self.copy.show()
            self.service.store.follow(batch)
            self.service.hub.publish(batch.records)

    def resign(self) -> None:
        """Stop being the master. The batches that no majority has are lost, and then servers restart."""
        # A reply that a fault delays would be sent although its batch is lost, so then the connections are cut at once.
        self._is_restart_due = self.is_isolated and not (self.committer.is_durable or self.node._injector.busy)  # noqa: SLF001 - hidden only from users
        self.committer.resign(keeps_connections=self._is_restart_due)
        self.inherited = ()
        self.service.role = State.UNKNOWN
        self.service.groups.unload()
        if self._is_restart_due:
            # A server restarts only when it meets its cluster again, so until then its clients notice nothing.
            self.copy.cut(self.committer.durable)
            self.service.restart(crashed=False)
        else:
            self._truncate(self.committer.durable)

    def _truncate(self, count: int) -> None:
        if self.copy.cut(count) or self._is_restart_due:
            self.service.restart(crashed=False)
            self.node.cut_connections()
            self._end_lost_replies()

    def _end_lost_replies(self) -> None:
        if self._is_restart_due:
            self._is_restart_due = False
            self.committer.resign()

    def die(self) -> None:
        """Handle the end of its process: keep the journal, but forget the master."""
        if self.leads:
            self.committer.resign()
            self.copy.hide(self.committer.durable)
        self.master, self.under_way, self.inherited = None, None, ()
        self._end_lost_replies()
        self.service.role = State.DISCOVERING
        self.service.groups.unload()
