"""Which requests a node of a cluster serves, and how it refuses the others (docs/protocol.md, 1.4)."""

from __future__ import annotations

from enum import Enum, auto

from trio_extreme.embedded.cluster.gossip import Endpoints
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.versions import ServerVersion
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

FOLLOWING = frozenset((State.PRE_REPLICA, State.REPLICA))
"""The states in which a node knows the master."""

_WRITES = frozenset(
    (
        Command.WRITE_EVENTS,
        Command.DELETE_STREAM,
        Command.TRANSACTION_START,
        Command.TRANSACTION_WRITE,
        Command.TRANSACTION_COMMIT,
    )
)
_ABOUT_GROUPS = frozenset(
    (
        Command.CREATE_PERSISTENT_SUBSCRIPTION,
        Command.UPDATE_PERSISTENT_SUBSCRIPTION,
        Command.DELETE_PERSISTENT_SUBSCRIPTION,
        Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION,
    )
)
_ACKS = frozenset((Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS))


class Verdict(Enum):
    """The ways to treat a request."""

    SERVE = auto()
    #: Send it to the master.
    FORWARD = auto()
    #: Refuse it, because no master is known.
    NOT_READY = auto()
    #: Refuse it, and name the master.
    NOT_MASTER = auto()
    IGNORE = auto()


def route(state: State, command: int, *, requires_master: bool) -> Verdict:
    """Return what a node in this state does with a request of this command."""
    if state is State.MASTER:
        return Verdict.SERVE
    if command in _ACKS:
        return Verdict.IGNORE
    if requires_master or command in _ABOUT_GROUPS:
        return Verdict.NOT_MASTER if state in FOLLOWING else Verdict.NOT_READY
    if command in _WRITES:
        return Verdict.FORWARD if state in FOLLOWING else Verdict.NOT_READY
    return Verdict.SERVE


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
