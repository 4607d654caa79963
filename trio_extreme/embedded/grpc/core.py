"""The node as all gRPC services use it."""

from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import TypeAlias

import trio

from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.requests.acl import SYSTEM, Identity, authenticate
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.committer import Committer
from trio_extreme.embedded.web.node_pages import NodeInfo
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.model.values import Credentials

_HEAD_STARTS = (1, 1, 4, 16)
"""Turns of the scheduler for which a change waits. Seconds would stop a test whose mock clock does not advance."""

_NACK_TURNS, _NACK_SECONDS = 100, 0.005
"""Nacks wait for this many turns, but not for longer than this."""


@dataclass
class Core:
    """The node behind the services. With `insecure` it ignores credentials."""

    service: Service
    #: The source of gossip and statistics.
    node: NodeInfo
    committer: Committer
    injector: FaultInjector
    random: Random
    insecure: bool

    def __post_init__(self) -> None:
        self.store = self.service.store
        #: Subscriptions wait here until something is written.
        self.written = trio.lowlevel.ParkingLot()
        #: When the last replay of each group ends, by the group's key.
        self.replay_ends: dict[str, float] = {}
        #: An event for each consumer whose nacks are being delayed.
        self.delayed_nacks: set[trio.Event] = set()
        self.service.hub.on_publish.append(self._wake)

    def _wake(self) -> None:
        self.written.unpark_all()

    async def delay_nacks(self) -> None:
        """Wait as a server does, which can answer a ping before it reads earlier nacks. A call that ends loses them."""
        self.delayed_nacks.add(over := trio.Event())
        try:
            with trio.move_on_after(_NACK_SECONDS):  # noqa: ASYNC912 - there are turns
                for _ in range(_NACK_TURNS):
                    await trio.lowlevel.checkpoint()
        finally:
            self.delayed_nacks.remove(over)
            over.set()

    async def identify(self, headers: Mapping[str, str]) -> Identity | None:
        """Return the user, or None for an anonymous call. Raises `CallFailed` for a wrong name or password."""
        if self.insecure:
            return SYSTEM
        scheme, _, value = headers.get("authorization", "").partition(" ")
        if scheme == "Bearer":
            return authenticate(self.service.accounts, Credentials(token=value), self.service.tokens)
        try:
            login, colon, password = b64decode(value, validate=True).decode().partition(":")
        except ValueError:
            return None
        if scheme != "Basic" or not colon:
            return None
        identity = authenticate(self.service.accounts, Credentials(login, password))
        startup = self.service.startup
        if startup is not None and startup.clock() < startup.refusing:
            # A server that starts is slow to answer, and has not created its users yet.
            await trio.sleep_until(startup.silent)
            identity = None
        if identity is None or not self.service.has_users:
            raise CallFailed(Status.UNAUTHENTICATED, "Unauthenticated")
        return identity

    async def let_others_overtake(self) -> None:
        """Wait for a random moment before a change, because servers keep no order between calls."""
        for _ in range(self.random.choice(_HEAD_STARTS)):
            await self.injector.wait_unpaused()


Handlers: TypeAlias = dict[str, Callable[[Core, Call], Awaitable[None]]]
"""The function that answers each method, by its name in `METHODS`."""
