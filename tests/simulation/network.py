"""The network between clients and the node: it delays and splits data, and cuts or silences connections.

Each connection is two pipes in memory, bounded as sockets are, with a task for each direction in between. To the node
it is a client like any other; the client gets it from its `connect` function.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from itertools import count

import trio

from tests.sessions.streams import Wrapped
from tests.simulation.frame_checker import FrameChecker
from tests.simulation.network_faults import Fault, NetworkFaults, PlannedFault
from tests.simulation.trace import Frame, FrameSplitter, Trace
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.net.transport import Connect

_READ_SIZE = 65_536

HTTP_PORT = 2113
_TO_NODE = "⇒"
"""Marks frames that reach the node in a trace."""

SERVED: ContextVar[list[Link]] = ContextVar("SERVED")
"""In the tasks of the node, a list with the connection that they serve. They start before it is complete."""


class Network:
    """All connections of a simulation. `connector` gives a client its `connect`."""

    def __init__(self, node: Connect, faults: NetworkFaults, trace: Trace) -> None:
        self._node = node
        self._faults = faults
        self._trace = trace
        self._nursery: trio.Nursery

    @asynccontextmanager
    async def running(self) -> AsyncIterator[trio.Nursery]:
        """Carry data while the body runs. The nursery is for faults."""
        async with trio.open_nursery() as self._nursery:
            yield self._nursery
            self._nursery.cancel_scope.cancel()

    def connector(self, wire: FrameChecker) -> Connect:
        """Return a client's `connect` function."""

        attempts = count(1)

        async def connect(host: str, port: int) -> trio.abc.Stream:
            faults = self._faults.over(f"{wire.client}{next(attempts)}")
            return await self._connect(wire, faults, host, port)

        return connect

    async def _connect(self, wire: FrameChecker, faults: NetworkFaults, host: str, port: int) -> trio.abc.Stream:
        label = f"{wire.client}{len(wire.ends) + 1}"
        # Over gRPC, a session has as many connections as it needs.
        if port != HTTP_PORT:
            wire.connecting(label)
        await self._delay_or_refuse(label, faults)
        served: list[Link] = []
        SERVED.set(served)
        stream = await self._node(host, port)
        link = Link(label, stream, wire, faults, self._trace, grpc=port == HTTP_PORT)
        served.append(link)
        self._nursery.start_soon(link.run)
        self._trace.note(label, "connected")
        return link.client_end

    async def _delay_or_refuse(self, label: str, faults: NetworkFaults) -> None:
        connect_result = faults.connect_result()
        if connect_result == "accept":
            return
        self._trace.note(label, f"connecting: {connect_result}")
        if connect_result == "refuse":
            await trio.lowlevel.checkpoint()
            raise ConnectionRefusedError
        if connect_result == "ignore":
            await trio.sleep_forever()
        await trio.sleep(1)


class ClientEnd(Wrapped):
    """The client's end of a connection, which shows the `wire` its frames, if it has any."""

    def __init__(self, inner: trio.abc.Stream, label: str, wire: FrameChecker, *, has_frames: bool) -> None:
        super().__init__(inner)
        self.label = label
        self.was_reset = False
        self.is_closed = False
        self._wire = wire
        self._splitter = FrameSplitter()
        self.has_frames = has_frames
        wire.ends.append(self)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        if self.has_frames:
            self._wire.sends(self.label, self._splitter.feed(bytes(data)))
        self._check()
        await self.inner.send_all(data)

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        self._wire.asks_for_more()
        chunk = await self.inner.receive_some(max_bytes)
        self._check()
        if self.has_frames:
            self._wire.receives(bytes(chunk))
        return chunk

    async def aclose(self) -> None:
        self.is_closed = True
        await self.inner.aclose()

    def _check(self) -> None:
        if self.was_reset:
            raise trio.BrokenResourceError from ConnectionResetError("Connection reset by peer")


class Link:
    """One connection, from the client's end to the node's."""

    def __init__(
        self, label: str, node: trio.abc.Stream, wire: FrameChecker, faults: NetworkFaults, trace: Trace, *, grpc: bool
    ) -> None:
        end, near = memory_connection(faults.capacity())
        self.client_end = ClientEnd(end, label, wire, has_frames=not grpc)
        self.has_frames = not grpc
        self._label = label
        self._wire = wire
        self.faults = faults
        self._trace = trace
        self._planned_fault = faults.planned_fault()
        self._scope = trio.CancelScope()
        self._ends = near, node
        latency = faults.latency()
        self._there = Direction(self, _TO_NODE, source=near, target=node, latency=latency)
        self._back = Direction(self, "⇐", source=node, target=near, latency=latency)

    def __repr__(self) -> str:
        return f"<Link {self._label}>"

    async def run(self) -> None:
        """Forward data until both directions have ended, or a fault ends them."""
        with self._scope:
            async with trio.open_nursery() as nursery:
                if self._planned_fault is not None:
                    self._arm(self._planned_fault, nursery)
                async with trio.open_nursery() as directions:
                    directions.start_soon(self._there.carry)
                    directions.start_soon(self._back.carry)
                nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):  # noqa: ASYNC912 - there are two
            for end in self._ends:
                await trio.aclose_forcefully(end)

    def _arm(self, planned_fault: PlannedFault, nursery: trio.Nursery) -> None:
        self._there.bytes_until_fault, self._back.bytes_until_fault = (
            planned_fault.bytes_there,
            planned_fault.bytes_back,
        )
        if planned_fault.seconds is not None:
            nursery.start_soon(self._apply_later, planned_fault.seconds, planned_fault.fault)

    async def _apply_later(self, seconds: float, fault: Fault) -> None:
        await trio.sleep(seconds)
        self.apply(fault)

    def trigger(self) -> None:
        """Apply the planned fault, because its number of bytes has passed."""
        assert self._planned_fault is not None
        self.apply(self._planned_fault.fault)

    def apply(self, fault: Fault) -> None:
        """Apply a fault, unless the storm is over."""
        if self.faults.is_calm or self.client_end.is_closed:
            return
        self.note("", f"struck: {fault}")
        if fault in ("stall", "stall there"):
            self._there.stalled_until = self.faults.stall_end()
            self._back.stalled_until = self._there.stalled_until if fault == "stall" else 0.0
        elif fault in ("close", "reset"):
            self.client_end.was_reset = fault == "reset"
            self._scope.cancel()
        else:
            self._there.is_silent |= fault != "silence back"
            self._back.is_silent |= fault != "silence there"

    def note_delivery(self) -> None:
        """Note data that hides a fault from the client. Over TCP, the node's own heartbeats end that in seconds."""
        if self._there.is_silent and not self.has_frames:
            self._wire.heard_one_way_at = trio.current_time()

    def note(self, arrow: str, what: str | Frame) -> None:
        self._trace.note(f"{self._label} {arrow}", what)

    def arrives(self, frame: Frame) -> None:
        self._wire.arrives(self._label, frame)


class Direction:
    """One direction of a connection: it delivers data later and in pieces."""

    def __init__(
        self, link: Link, arrow: str, *, source: trio.abc.Stream, target: trio.abc.Stream, latency: float
    ) -> None:
        self._link = link
        self._arrow = arrow
        self._source = source
        self._target = target
        self._latency = latency
        self._splitter = FrameSplitter()
        self.bytes_until_fault: int | None = None
        self.is_silent = False
        self.stalled_until = 0.0

    async def carry(self) -> None:
        """Deliver data until one of the ends is closed."""
        try:
            while chunk := await self._source.receive_some(_READ_SIZE):
                for piece in self._link.faults.pieces(bytes(chunk)):
                    await self._travel()
                    await self._deliver(piece)
            await self._travel()
            await trio.aclose_forcefully(self._target)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass

    async def _travel(self) -> None:
        if delay := self._link.faults.delay(self._latency):
            await trio.sleep(delay)
        await trio.sleep_until(self.stalled_until)
        if self.is_silent:
            await trio.sleep_forever()

    async def _deliver(self, piece: bytes) -> None:
        if self.bytes_until_fault is not None and len(piece) >= self.bytes_until_fault:
            piece, rest, self.bytes_until_fault = piece[: self.bytes_until_fault], piece[self.bytes_until_fault :], None
            await self._hand_over(piece)
            self._link.trigger()
            # A stall or a silence holds back the rest.
            await self._travel()
            piece = rest
        elif self.bytes_until_fault is not None:
            self.bytes_until_fault -= len(piece)
        await self._hand_over(piece)

    async def _hand_over(self, piece: bytes) -> None:
        await self._target.send_all(piece)
        if self._arrow != _TO_NODE:
            self._link.note_delivery()
        for frame in self._splitter.feed(piece) if self._link.has_frames else ():
            self._link.note(self._arrow, frame)
            if self._arrow == _TO_NODE:
                self._link.arrives(frame)
