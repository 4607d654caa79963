"""A TCP proxy that cuts, resets and stalls connections, drops their data, and splits it, in both directions."""

import errno
import socket
import struct
from collections.abc import Iterator
from random import Random

import trio

FAULTS = ("cut", "reset", "cut inside", "stall", "half-open", "refuse")

_PORTS = range(20_000, 30_000)
_READ_SIZE = 65_536
_FRAGMENT = 40
"""Bytes of a fragment at most: less than most frames, often less than a frame's head."""
_PAUSE = 0.001
"""Seconds between fragments, so that they are read one by one."""
_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER: closing sends RST, and throws away what was not sent."""
_BROKEN = (trio.BrokenResourceError, trio.ClosedResourceError)


async def listen(random: Random) -> trio.SocketListener:
    """Listen on a free port below the ephemeral ones.

    A client that gets the very port to which it connects would be connected to itself: one attempt in 30,000.
    """
    while True:
        try:
            return await listen_again(random.choice(_PORTS))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise


async def listen_again(port: int) -> trio.SocketListener:
    (listener,) = await trio.open_tcp_listeners(port, host="127.0.0.1")
    return listener


class _Lane:
    """One direction of a link."""

    def __init__(self, source: trio.SocketStream, sink: trio.SocketStream, random: Random) -> None:
        self._source = source
        self._sink = sink
        self._random = random
        #: How many more bytes pass before the link ends.
        self.allowance: int | None = None
        #: Nothing passes, and neither side is told.
        self.swallows = False
        #: Nothing passes before this time.
        self.stalled_until = 0.0

    async def pump(self) -> None:
        """Forward data until the source ends or the allowance is used up."""
        while chunk := await self._source.receive_some(_READ_SIZE):
            for piece in self._pieces(chunk):
                await trio.sleep_until(self.stalled_until)
                await self._pass_on(piece)
                if self.allowance == 0:
                    return
                if len(piece) <= _FRAGMENT:
                    await trio.sleep(_PAUSE)

    async def _pass_on(self, piece: bytes) -> None:
        if self.allowance is not None:
            piece = piece[: self.allowance]
            self.allowance -= len(piece)
        if not self.swallows:
            await self._sink.send_all(piece)

    def _pieces(self, chunk: bytes) -> Iterator[bytes]:
        """Most chunks as they are, some in two or three pieces, some beginning with fragments."""
        largest, count = self._random.choices([(0, 0), (len(chunk), 2), (_FRAGMENT, 20)], [7, 2, 1])[0]
        for _ in range(self._random.randint(0, count)):
            size = self._random.randint(1, largest)
            yield chunk[:size]
            chunk = chunk[size:]
            if not chunk:
                return
        yield chunk


class _Link:
    """A client's connection, and the one to the node that was made for it."""

    def __init__(self, client: trio.SocketStream, node: trio.SocketStream, random: Random) -> None:
        self._streams = client, node
        self.lanes = _Lane(client, node, random), _Lane(node, client, random)
        self._scope = trio.CancelScope()
        #: It ends with RST rather than FIN.
        self.resets = False

    async def run(self) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for lane in self.lanes:
                        nursery.start_soon(self._pump, lane)
        finally:
            for stream in self._streams:
                _close(stream, reset=self.resets)

    async def _pump(self, lane: _Lane) -> None:
        try:
            await lane.pump()
        except _BROKEN:
            self.resets = True
        if not lane.swallows:
            self._scope.cancel()

    def end(self, *, reset: bool) -> None:
        self.resets = reset
        self._scope.cancel()


def _close(stream: trio.SocketStream, *, reset: bool) -> None:
    if reset:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    stream.socket.close()


class Proxy:
    """Listens on loopback and forwards everything to a node, split into other pieces."""

    def __init__(self, node_port: int, random: Random) -> None:
        self._node_port = node_port
        self._random = random
        self._links: dict[_Link, None] = {}
        self._listening = trio.CancelScope()
        self._accepting = trio.Event()
        self._accepting.set()

    async def run(self, *, task_status: trio.TaskStatus[int]) -> None:
        async with trio.open_nursery() as nursery:
            listener = await listen(self._random)
            port = listener.socket.getsockname()[1]
            task_status.started(port)
            while True:
                with trio.CancelScope() as self._listening:
                    await trio.serve_listeners(self._serve, [listener], handler_nursery=nursery)
                while not self._accepting.is_set():
                    await self._accepting.wait()
                listener = await listen_again(port)

    async def _serve(self, client: trio.SocketStream) -> None:
        try:
            node = await trio.open_tcp_stream("127.0.0.1", self._node_port)
        except OSError:
            _close(client, reset=True)
            return
        link = _Link(client, node, self._random)
        self._links[link] = None
        try:
            await link.run()
        finally:
            del self._links[link]

    async def apply(self, fault: str, seconds: float) -> None:
        """Apply one of `FAULTS` to some of the links, in one direction or both."""
        random, links = self._random, list(self._links)
        random.shuffle(links)
        for link in links[: max(1, round(random.choice((0.3, 0.7, 1)) * len(links)))]:
            lanes = random.sample(link.lanes, random.choice((1, 1, 2)))
            if fault in ("stall", "half-open"):
                for lane in lanes:
                    if fault == "stall":
                        lane.stalled_until = trio.current_time() + seconds
                    else:
                        lane.swallows = True
            elif fault == "cut inside":
                lanes[0].allowance = random.randint(1, random.choice((100, 20_000)))
                link.resets = random.random() < 0.5
            else:
                # Also for "refuse": only a client that has to connect notices it.
                link.end(reset=fault == "reset")
        if fault == "refuse":
            self._accepting = trio.Event()
            self._listening.cancel()
            try:
                await trio.sleep(seconds)
            finally:
                self._accepting.set()
