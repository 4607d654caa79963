"""The interface between the engine and a protocol. `tcp/` and `grpc/` implement it.

A transport is a `Codec`, and opens a `Session` on each connection. It retries nothing that the server may have seen,
keeps no deadline and chooses no node: those promises are the engine's, and so are the same for every protocol.
"""

from abc import abstractmethod
from collections.abc import Awaitable, Callable

import trio

from trio_extreme.engine.codec import Codec
from trio_extreme.engine.gossip import Member
from trio_extreme.engine.session import Session, SessionContext
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import Credentials
from trio_extreme.net.transport import Address


class Transport(Codec):
    """One protocol."""

    #: True if a leader carries out the appends of every user in the order they were sent.
    keeps_order = False
    #: True if a subscription can begin in the past (`Subscribe.after`).
    resumes = False

    def lacks_index(self, filter: Filter) -> bool:  # noqa: ARG002 - only gRPC has indexes
        """Return whether a filter selects an index that has become unavailable. Any thread may call it."""
        return False

    def note_wait(self) -> None:
        """Note that an attempt to connect has failed, so the next server may have just started."""

    @abstractmethod
    def open_session(
        self,
        context: SessionContext,
        stream: trio.abc.Stream,
        address: Address,
        reopen: Callable[[], Awaitable[trio.abc.Stream]],
    ) -> Session:
        """Return the session for an open stream, which it will close. `reopen` opens another to the same address."""

    @abstractmethod
    async def read_gossip(
        self, stream: trio.abc.Stream, authority: str, credentials: Credentials | None, *, secure: bool
    ) -> list[Member]:
        """Ask the node at the end of this stream for the members of its cluster. Raises `TrioExtremeError`."""
