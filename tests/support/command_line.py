"""Input for commands, the state of a node before them, and their output."""

import json
import os
import socket
import time
from contextlib import contextmanager
from urllib.parse import quote
from uuid import UUID, uuid4

import trio

from tests.cli.shell import TIMEOUT, InThread, run
from trio_extreme import STOP, Listener, MemoryCheckpoints, NewEvent, Park, Position
from trio_extreme.cli.moving.backup_format import Sealer
from trio_extreme.model.events import JSON_CONTENT, RecordedEvent
from trio_extreme.wire import schema

EMPTY = Sealer().finish(Position(0, 0, inclusive=True), [])


def wait_for_login(server, login, password, *, code=0):
    """Wait until a ping as this user has this exit code. A server caches the former account for a moment."""
    deadline = time.monotonic() + TIMEOUT
    while run("ping", f"{quote(login)}:{quote(password)}@{server.address}").code != code:
        assert time.monotonic() < deadline
        # The cache expires in real time, in the server's thread, without a signal.
        time.sleep(0.05)


def last_message(result):
    return json.loads(result.lines[-1])["says"]


def exported(result):
    return [f"{number}@{stream}" for number, stream in result.values("number", "stream")]


def line(number, **more):
    members = {"stream": "people", "id": str(UUID(int=number + 1)), "type": "counted", "data": number}
    return json.dumps(members | more) + "\n"


def recorded(data, metadata=b"", *, is_json, type="born"):
    return RecordedEvent(
        schema.EventRecord(
            event_stream_id="people",
            event_number=7,
            event_id=uuid4().bytes_le,
            event_type=type,
            data_content_type=JSON_CONTENT if is_json else 0,
            data=data,
            metadata=metadata,
            created=621_355_968_000_000_000,
        )
    )


def content(event):
    return event.type, event.id, event.data, event.metadata, event.is_json


def here():
    """Return the name of this process as a replica. A test runner may fork after it has imported this module."""
    return f"{socket.gethostname()}:{os.getpid()}"


def listen(server, stream, until, *, bad=()):
    """Handle a stream up to its event `until`, park the `bad` numbers, and return the handled events."""
    handled = []

    async def handle(event):
        if event.checkpoint > until:
            return STOP
        if event.number in bad:
            raise ValueError(f"no {event.number}")
        handled.append((event.stream, event.number))
        return None

    async def follow(conn):
        async with trio.open_nursery() as nursery:
            listener = Listener(
                conn, stream, handle, checkpoints=MemoryCheckpoints(), name="jobs", on_error=Park(f"{stream}-parked")
            )
            nursery.start_soon(listener.run)
            await listener.reached(until)
            nursery.cancel_scope.cancel()

    server.call(follow)
    return handled


def park(server):
    """Append five jobs, and park 1, 2 and 4."""
    server.append("jobs", *[NewEvent.json("Asked", {"n": number}) for number in range(5)])
    assert listen(server, "jobs", 4, bad=(1, 2, 4)) == [("jobs", 0), ("jobs", 3)]


@contextmanager
def serving(*options, port=("--port", "0")):
    """Run `serve`, and yield its JSON line. Its standard error is added as `err` at the end."""
    with InThread("serve", *port, *options) as command:
        served = json.loads(command.wait_for("\n", command.stdout))
        yield served
        served["err"] = command.interrupt().err
