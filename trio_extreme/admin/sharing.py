"""The gRPC connections that the reads of an `Admin` share, one for each address. `grpc.py` borrows them.

Rule 1: a change never uses them. If the peer closed one just as a change is sent, the outcome would be unknown.
Rule 2: sharing fails no read. If a connection turns out to be closed or silent, the read starts again with connections
of its own. `SharedConnectionLost` tells `sending.py` to do that.
Rule 3: a connection is lent for `LIFETIME` only, so that reads follow a change of a DNS record or of a load balancer.
Rule 4: a connection has no user. Each request carries its own credentials.
"""

from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress

import trio

from trio_extreme.grpc.calls import ChannelLost
from trio_extreme.model.settings import Settings
from trio_extreme.net.nursery import open_plain_nursery
lazy from trio_extreme.grpc.channel import Channel

type OpenChannel = Callable[[], AbstractAsyncContextManager[Channel]]

LIFETIME = 30.0
"""Seconds. Proxies and firewalls usually keep an idle connection for a minute or more."""
_SILENCE = 0.25
"""Seconds without a byte for a borrower, after which a ping checks the connection."""


class SharedConnectionLost(Exception):
    """A shared connection has failed a read, which says nothing about the server."""


class SharedChannel:
    """One connection, and its borrowers."""

    #: Set once the connection is open.
    channel: Channel

    def __init__(self, settings: Settings) -> None:
        #: True once its node has said that it leads, and has no cluster. No election can change that.
        self.is_node_alone = False
        #: True if it was closed because it did not answer a ping.
        self.is_silent = False
        self._settings = settings
        self._ends_at = trio.current_time() + LIFETIME
        self._is_retired = False
        self._is_open = False
        self._error: Exception | None = None
        self._opening_ended = trio.Event()
        self._borrowers = 0
        # The bytes that had arrived when it was last lent again.
        self._bytes_when_lent: int | None = None
        # Shielded, because a cancelled block may still make calls under a shield of its own.
        self.scope = trio.CancelScope(shield=True)

    @property
    def can_be_lent(self) -> bool:
        is_broken = self._is_open and self.channel.error is not None
        return not (self._is_retired or is_broken) and trio.current_time() < self._ends_at

    def retire(self) -> None:
        """Lend it no more, and close it after its last borrower."""
        self._is_retired = True
        if not self._borrowers:
            self.scope.cancel()

    async def borrow(self, *, is_first: bool) -> None:  # noqa: ASYNC910 - a request follows
        """Wait until the connection is open. Call `give_back` afterwards, even if this raises.

        The first borrower gets the error of the attempt to connect, because that error names its call.
        """
        self._borrowers += 1
        if self._is_open:
            self._bytes_when_lent = self.channel.bytes_received
            return
        if is_first:
            await self._opening_ended.wait()
        else:
            # A server that has accepted the connection may never answer on it.
            with trio.move_on_after(self._settings.connect_timeout):
                await self._opening_ended.wait()
        if not self._is_open:
            self.retire()
            raise self._error if is_first and self._error is not None else SharedConnectionLost

    def give_back(self) -> None:
        self._borrowers -= 1
        if self._is_retired or not (self._is_open or self._borrowers):
            self.retire()

    async def serve(self, open_channel: OpenChannel) -> None:
        """Open the connection, and keep it until it is retired, broken or silent."""
        try:
            with self.scope:
                async with open_channel() as self.channel:
                    self._is_open = True
                    self._opening_ended.set()
                    await self._watch()
                    self._is_retired = True
        except Exception as error:  # noqa: BLE001 - the first borrower raises it, or the borrowers find the channel ended
            self._error = error
        finally:
            self._is_retired = True
            self._opening_ended.set()

    async def _watch(self) -> None:
        channel = self.channel
        patience = min(self._settings.gossip_timeout, self._settings.operation_timeout / 4)
        while not self.is_silent and (self._borrowers or self.can_be_lent):
            received = self._bytes_when_lent
            await trio.sleep(_SILENCE)
            if channel.bytes_received == received:
                with trio.move_on_after(patience), suppress(ChannelLost):
                    await channel.ping()
                self.is_silent = channel.bytes_received == received


class SharedChannels:
    """The shared connections of one `Admin`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._nursery: trio.Nursery | None = None
        self._run: trio.lowlevel.TrioToken | None = None
        self._newest: dict[Hashable, SharedChannel] = {}
        self._served: set[SharedChannel] = set()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Lend connections during the block, and close them at its end."""
        async with open_plain_nursery() as self._nursery:
            self._run = trio.lowlevel.current_trio_token()
            try:
                yield
            finally:
                self._run = None
                for shared in self._served:
                    shared.scope.cancel()

    @property
    def can_lend(self) -> bool:
        """False outside the block, and in another `trio.run`, whose tasks could not wait for these connections."""
        return self._run is trio.lowlevel.current_trio_token()

    def find(self, key: Hashable) -> SharedChannel | None:
        """Return the connection to an address, if one can be lent."""
        shared = self._newest.get(key)
        return shared if shared is not None and shared.can_be_lent else None

    def open(self, key: Hashable, open_channel: OpenChannel) -> SharedChannel:
        """Begin to open a connection to an address. Raises `SharedConnectionLost` after the block."""
        if self._nursery is None or not self.can_lend:
            raise SharedConnectionLost
        shared = SharedChannel(self._settings)
        self._newest[key] = shared
        self._served.add(shared)
        self._nursery.start_soon(self._serve, key, shared, open_channel)
        return shared

    async def _serve(self, key: Hashable, shared: SharedChannel, open_channel: OpenChannel) -> None:
        try:
            await shared.serve(open_channel)
        finally:
            self._served.remove(shared)
            if self._newest.get(key) is shared:
                del self._newest[key]
