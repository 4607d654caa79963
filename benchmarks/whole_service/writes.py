"""Bulk writes on each side: the command `import`, and an append of typed events."""

import asyncio
import json
import os
import subprocess
import sys
import time
from dataclasses import dataclass
from types import ModuleType
from uuid import uuid4

import kurrentdbclient as official
import trio
from pydantic import TypeAdapter

import trio_extreme
from benchmarks.grpc_works import Times
from benchmarks.whole_service.services import LOOPS
from trio_extreme import NewEvent, aio, blocking

_STREAMS, _EVENTS, _APPENDS = 1000, 500, 4
_IMPORT = """
import json, sys
from uuid import UUID
from kurrentdbclient import KurrentDBClient, NewEvent, StreamState

with KurrentDBClient(sys.argv[1]) as client:
    for line in map(json.loads, sys.stdin):
        event = NewEvent(line["type"], json.dumps(line["data"]).encode(), id=UUID(line["id"]))
        client.append_to_stream(line["stream"], events=[event], current_version=StreamState.ANY)
"""


@dataclass
class Sold:
    """The data of each event."""

    item: int
    text: str


_ADAPTER = TypeAdapter(Sold)
_BODIES = [Sold(number, "x" * 180) for number in range(_EVENTS)]


def import_streams(side: str, url: str) -> tuple[float, float]:
    """Return the elapsed time and the processor time of a process that imports streams of one event."""
    name = f"s{uuid4().hex}-"
    lines = [
        {"stream": f"{name}{number}", "id": str(uuid4()), "type": "Sold", "data": {"item": number}}
        for number in range(_STREAMS)
    ]
    text = "".join(json.dumps(line) + "\n" for line in lines)
    arguments = ["-c", _IMPORT, url] if side == LOOPS else ["-m", "trio_extreme", "import", "--url", url]
    before, began = os.times(), time.perf_counter()
    subprocess.run([sys.executable, *arguments], input=text, text=True, check=True, capture_output=True)
    seconds, after = time.perf_counter() - began, os.times()
    with blocking.open_connection(url) as conn:
        stored = conn.read_all(backwards=True, count=_STREAMS)
        assert {(event.stream, str(event.id)) for event in stored} == {(line["stream"], line["id"]) for line in lines}
    return seconds, after.children_user + after.children_system - before.children_user - before.children_system


async def _append_with_library(api: ModuleType, url: str, stream: str, times: Times) -> None:
    async with api.open_connection(url) as conn:
        for _ in range(1 + _APPENDS):
            with times.measure():
                await conn.append(stream, [NewEvent.of(body) for body in _BODIES])


async def _append_with_kurrentdbclient(url: str, stream: str, times: Times) -> None:
    async with official.AsyncKurrentDBClient(url) as client:
        await client.connect()
        for _ in range(1 + _APPENDS):
            with times.measure():
                events = [official.NewEvent("Sold", _ADAPTER.dump_json(body)) for body in _BODIES]
                await client.append_to_stream(stream, events=events, current_version=official.StreamState.ANY)


def append_typed(side: str, url: str) -> tuple[float, float]:
    """Return the elapsed time and the processor time of an append. The first one of a connection does not count."""
    stream, times = f"s{uuid4().hex}", Times()
    if side == LOOPS:
        asyncio.run(_append_with_kurrentdbclient(url, stream, times))
    elif side == "asyncio":
        asyncio.run(_append_with_library(aio, url, stream, times))
    else:
        trio.run(_append_with_library, trio_extreme, url, stream, times)
    with blocking.open_connection(url) as conn:
        assert conn.last_number(stream) == (1 + _APPENDS) * _EVENTS - 1
    return sum(times.clock[1:]) / _APPENDS, sum(times.processor[1:]) / _APPENDS
