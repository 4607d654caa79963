"""A channel whose peers are driven by the test, frame by frame. `h2` checks all that the channel sends."""

from contextlib import asynccontextmanager

import h2.config
import h2.connection
import h2.events
import h2.settings
import trio
from trio.testing import wait_all_tasks_blocked

from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.grpc import frames
from trio_extreme.grpc.calls import PREFIX
from trio_extreme.grpc.channel import Channel

GRPC = [(":status", "200"), ("content-type", "application/grpc")]


def message(body):
    return PREFIX.pack(0, len(body)) + body


class Peer:
    """The server's side of one connection."""

    def __init__(self, stream, settings):
        self.stream = stream
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="utf-8"))
        values = {h2.settings.SettingCodes[name.upper()]: value for name, value in settings.items()}
        self.h2.local_settings = h2.settings.Settings(client=False, initial_values=values)
        self.h2.initiate_connection()
        self.headers, self.bodies, self.ended, self.resets = {}, {}, set(), {}
        self.pings = 0
        self.is_closed = False
        self._sending = trio.Lock()

    async def run(self):
        try:
            await self._send(b"")
            async for data in self.stream:
                for event in self.h2.receive_data(data):
                    self._note(event)
                await self._send(b"")
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass
        self.is_closed = True

    def _note(self, event):
        match event:
            case h2.events.RequestReceived():
                self.headers[event.stream_id] = dict(event.headers)
                self.bodies[event.stream_id] = b""
            case h2.events.DataReceived():
                self.bodies[event.stream_id] += event.data
            case h2.events.StreamEnded():
                self.ended.add(event.stream_id)
            case h2.events.StreamReset():
                self.resets[event.stream_id] = event.error_code
            case h2.events.PingReceived():
                self.pings += 1

    async def _send(self, raw):
        async with self._sending:
            if data := self.h2.data_to_send() + raw:
                await self.stream.send_all(data)

    async def flush(self, raw=b""):
        """Send what `h2` has produced, then these bytes, and let the channel react."""
        await self._send(raw)
        await wait_all_tasks_blocked()

    async def answer(self, stream_id, *bodies, end=True):
        self.h2.send_headers(stream_id, GRPC)
        for body in bodies:
            self.h2.send_data(stream_id, message(body))
        if end:
            self.end(stream_id)
        await self.flush()

    def end(self, stream_id):
        self.h2.send_headers(stream_id, [("grpc-status", "0")], end_stream=True)

    async def pour(self, stream_id, data):
        """Send as much as the channel allows, and return the rest."""
        rest = memoryview(data)
        while rest and (room := min(self.h2.local_flow_control_window(stream_id), frames.MAX_PAYLOAD)):
            self.h2.send_data(stream_id, bytes(rest[:room]))
            rest = rest[room:]
            await self.flush()
        return bytes(rest)

    async def go_away(self, last_stream_id, code=0):
        await self.flush(frames.frame(frames.GOAWAY, 0, 0, frames.GOAWAY_FIELDS.pack(last_stream_id, code)))

    async def close(self):
        await self.stream.aclose()
        await wait_all_tasks_blocked()


class Scene:
    """A channel and its peers, one for each connection."""

    def __init__(self, nursery, settings, options):
        self.peers = []
        self.is_reachable = True
        self.has_returned = False
        self._nursery = nursery
        self._settings = settings
        self.channel = Channel(self._accept(), self._open_stream, "db:2113", secure=False, **options)

    @property
    def peer(self):
        return self.peers[-1]

    def _accept(self):
        ours, theirs = memory_connection()
        self.peers.append(Peer(theirs, self._settings))
        self._nursery.start_soon(self.peer.run)
        return ours

    async def _open_stream(self):
        await trio.lowlevel.checkpoint()
        if not self.is_reachable:
            raise ConnectionRefusedError("nobody listens")
        return self._accept()

    async def run(self, task_status):
        await self.channel.run(task_status=task_status)
        self.has_returned = True

    async def start(self, body=b"ask", *, end=True, **options):
        call = self.channel.call("Streams/Read", {}, **options)
        call.send_later(lambda: message(body), end=end)
        await wait_all_tasks_blocked()
        return call


@asynccontextmanager
async def open_scene(options=None, **settings):
    async with trio.open_nursery() as nursery:
        scene = Scene(nursery, settings, options or {})
        await nursery.start(scene.run)
        await wait_all_tasks_blocked()
        yield scene
        nursery.cancel_scope.cancel()
