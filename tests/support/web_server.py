"""A web interface with scripted answers."""

import json
from contextlib import suppress

import trio
import trio.testing

from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.net.http import Response, serve


def told(document, status=200):
    """An answer in JSON."""
    return Response(status, (("content-type", "application/json"),), json.dumps(document).encode())


class WebServer:
    """Answers each connection with the next of these: a response, the bytes of one, or nothing at all for None."""

    def __init__(self, nursery, *answers):
        self._nursery = nursery
        self._answers = list(answers)
        self.requests = []
        self.addresses = []
        self.streams = []

    async def connect(self, host, port):
        await trio.lowlevel.checkpoint()
        self.addresses.append((host, port))
        ours, theirs = memory_connection()
        self.streams.append(ours)
        answer = self._answers.pop(0)
        if isinstance(answer, Response):
            self._nursery.start_soon(self._serve, theirs, answer)
        else:
            self._nursery.start_soon(self._send_raw, theirs, answer)
        return ours

    async def _serve(self, stream, answer):
        async def handler(request):
            await trio.lowlevel.checkpoint()
            self.requests.append(request)
            return answer

        await serve(stream, handler)

    async def _send_raw(self, stream, data):
        async with stream:
            await stream.receive_some()
            if data is None:
                await stream.receive_some()
            with suppress(trio.BrokenResourceError):
                await stream.send_all(data or b"")

    async def assert_all_closed(self):
        """No call has left a connection open."""
        for stream in self.streams:
            with suppress(trio.ClosedResourceError):
                await stream.receive_some(1)
                raise AssertionError


def refusing(settings):
    """A network where nothing listens."""

    async def connect(host, port):
        await trio.lowlevel.checkpoint()
        raise ConnectionRefusedError(f"{host}:{port}, {settings.host}")

    return connect


def text_of(error):
    """Return everything that an error shows, with its causes."""
    if error is None:
        return ""
    context = None if error.__suppress_context__ else error.__context__
    return f"{error!r} {error} {getattr(error, '__notes__', '')}\n{text_of(error.__cause__ or context)}"
