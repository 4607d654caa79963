"""Networks that misbehave: streams which wrap a good one."""

from typing import Literal

import trio

from trio_extreme.wire.framing import FrameBuffer

HEAD = 22
LAST_BYTE = -1


class Wrapped(trio.abc.Stream):
    """Passes all calls to another stream. Subclasses add faults."""

    def __init__(self, inner):
        self.inner = inner

    async def send_all(self, data):
        await self.inner.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self.inner.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes=None):
        return await self.inner.receive_some(max_bytes)

    async def aclose(self):
        await self.inner.aclose()


class Recorder(Wrapped):
    """Records the bytes in both directions."""

    def __init__(self, inner):
        super().__init__(inner)
        self.sent = b""
        self.received = b""

    async def send_all(self, data):
        await self.inner.send_all(data)
        self.sent += data

    async def receive_some(self, max_bytes=None):
        chunk = await self.inner.receive_some(max_bytes)
        self.received += chunk
        return chunk


class ByteByByte(Wrapped):
    """Bytes come and go one at a time, and both sides get to look at each."""

    async def send_all(self, data):
        for byte in bytes(data):
            await self.inner.send_all(bytes([byte]))
            # Once for the peer's reader, and once for the task that it wakes.
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes=None):
        return await self.inner.receive_some(1)


Then = Literal["close", "reset", "silence"]


class CutPoint:
    """An offset in the whole stream, or in one frame. `LAST_BYTE` is just before the end of that frame."""

    def __init__(self, offset, frame=None):
        self._offset = offset
        self._frame = frame
        self._passed = b""
        self.reached = False

    def __repr__(self):
        return f"CutPoint({self._offset}, frame={self._frame})"

    def part_before(self, chunk):
        """Return the part of the next chunk that is before the cut."""
        if self.reached:
            return b""
        data = self._passed + chunk
        at = self._find(data)
        self.reached = at is not None and at <= len(data)
        before = data[len(self._passed) : at] if self.reached else chunk
        self._passed = data
        return before

    def _find(self, data):
        """Return the offset of the cut, or None if its frame has not arrived."""
        if self._frame is None:
            return self._offset
        start = 0
        for _ in range(self._frame):
            if len(data) < start + 4:
                return None
            start += frame_size(data, start)
        if self._offset != LAST_BYTE:
            return start + self._offset
        return start + frame_size(data, start) - 1 if len(data) >= start + 4 else None


def frame_size(data, start):
    return 4 + int.from_bytes(data[start : start + 4], "little")


def frame_count(data):
    return len(FrameBuffer().feed(data))


class CutReceiving(Wrapped):
    """Cuts the incoming bytes at a point, with a close, a reset or silence."""

    def __init__(self, inner, point, then):
        super().__init__(inner)
        self._point = point
        self._then = then

    async def receive_some(self, max_bytes=None):
        while not self._point.reached:
            chunk = bytes(await self.inner.receive_some(max_bytes))
            if not chunk:
                return b""
            if chunk := self._point.part_before(chunk):
                return chunk
        if self._then == "silence":
            await trio.sleep_forever()
        await trio.aclose_forcefully(self.inner)
        if self._then == "reset":
            raise trio.BrokenResourceError from ConnectionResetError("Connection reset by peer")
        await trio.lowlevel.checkpoint()
        return b""


class CutSending(Wrapped):
    """Cuts the outgoing bytes at a point, with a reset or by dropping the rest."""

    def __init__(self, inner, point, then):
        super().__init__(inner)
        self._point = point
        self._then = then

    async def send_all(self, data):
        if part := self._point.part_before(bytes(data)):
            await self.inner.send_all(part)
        await trio.lowlevel.checkpoint()
        if self._point.reached and self._then != "silence":
            await trio.aclose_forcefully(self.inner)
            raise trio.BrokenResourceError from BrokenPipeError("Broken pipe")


class Mutating(Wrapped):
    """Damages random chunks in either direction."""

    def __init__(self, inner, random, *, received=0.0, sent=0.0):
        super().__init__(inner)
        self._random = random
        self._received = received
        self._sent = sent

    async def send_all(self, data):
        chunk = bytes(data)
        damage = chunk and self._random.random() < self._sent
        await self.inner.send_all(self._damage(chunk) if damage else chunk)

    async def receive_some(self, max_bytes=None):
        while chunk := bytes(await self.inner.receive_some(max_bytes)):
            if self._random.random() >= self._received:
                return chunk
            if damaged := self._damage(chunk):
                return damaged
        return b""

    def _damage(self, chunk):
        random = self._random
        at = random.randrange(len(chunk))
        end = min(len(chunk), at + random.randint(1, 8))
        kind = random.choice(["flip", "drop", "insert", "truncate", "repeat", "again"])
        if kind == "flip":
            return chunk[:at] + bytes([chunk[at] ^ 1 << random.randrange(8)]) + chunk[at + 1 :]
        if kind == "drop":
            return chunk[:at] + chunk[end:]
        if kind == "insert":
            return chunk[:at] + random.randbytes(end - at) + chunk[at:]
        if kind == "truncate":
            return chunk[:at]
        if kind == "repeat":
            return chunk[:end] + chunk[at:]
        return chunk + chunk
