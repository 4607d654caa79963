"""Typed events, commands and appends to several streams. Where kurrentdbclient lacks a feature, it gets a loop."""

import json
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import kurrentdbclient as official
from pydantic import TypeAdapter

from benchmarks.defaults.servers import LENGTHS, TYPE
from benchmarks.defaults.sides import Row, Side, listed, result_of
from trio_extreme import NO_STREAM, EventTypes, NewAppend, NewEvent, Snapshots


@dataclass
class Sold:
    """The data of each event."""

    item: int
    text: str


_TYPES = EventTypes(Sold)
_ADAPTER = TypeAdapter(Sold)


def _parse(event: official.RecordedEvent) -> Sold:
    return _ADAPTER.validate_json(event.data)


def _official_event(body: Sold) -> official.NewEvent:
    return official.NewEvent(TYPE, _ADAPTER.dump_json(body))


async def _read_typed(side: Side) -> None:
    async with side.connect() as conn:
        await listed(conn.read_stream("rare"))
        with side.timed(LENGTHS["short"]):
            found = await listed(conn.read_stream("short"), _TYPES.decode if side.is_ours else _parse)
    assert len(found) == side.count


async def _append_typed(side: Side) -> None:
    make = NewEvent.of if side.is_ours else _official_event
    async with side.connect():
        await side.append(side.name, [make(Sold(0, ""))])
        with side.timed(30):
            for number in range(side.count):
                await side.append(side.name, [make(Sold(number, "x" * 180))])


async def _decide_by_hand(side: Side, every: int | None, stream: str) -> None:
    state, number = 0, -1
    if every:
        with suppress(official.exceptions.NotFoundError):
            (snapshot,) = await listed(side.conn.read_stream(f"snapshot-{stream}", backwards=True, limit=1))
            state, number = json.loads(snapshot)
    bodies = []
    with suppress(official.exceptions.NotFoundError):
        bodies = await listed(side.conn.read_stream(stream, stream_position=number + 1), _parse)
    state += sum(body.item for body in bodies)
    number += len(bodies)
    await side.append(stream, [_official_event(Sold(1, ""))], number)
    if every and len(bodies) >= every:
        await side.append(f"snapshot-{stream}", side.events(1, json.dumps([state, number]).encode()))


async def _send_commands(side: Side, *, length: int, calls: int, every: int | None = None) -> None:
    """Short streams get one command each. A long stream gets all of them, after one that stores its snapshot."""
    streams = [f"{side.name}-{number}" for number in range(calls)] if length < 100 else [side.name] * calls  # noqa: PLR2004
    async with side.connect() as conn:
        for stream in set(streams) if length else ():
            await side.append(stream, side.events(length))
        decide: Any = partial(_decide_by_hand, side, every)
        if side.is_ours:
            snapshots = Snapshots("total", int, version=1, every=every) if every else None
            totals = side.module.Aggregates(
                conn, _TYPES, initial=int, evolve=lambda state, body: state + body.item, snapshots=snapshots
            )

            def decide(stream: str) -> Any:
                return totals.decide(stream, lambda _state: [Sold(1, "")])

        await result_of(decide(side.name))
        with side.timed(calls):
            for stream in streams:
                await result_of(decide(stream))


async def _append_to_several(side: Side, *, streams: int, calls: int, is_atomic: bool) -> None:
    async def append(names: list[str]) -> None:
        if side.is_ours:
            method = conn.append_atomically if is_atomic else conn.append_many
            await result_of(method([NewAppend(name, side.events(1), NO_STREAM) for name in names]))
        elif is_atomic:
            appends = [official.NewEvents(name, side.events(1), official.StreamState.NO_STREAM) for name in names]
            await result_of(conn.multi_append_to_stream(appends))
        else:
            for name in names:
                await side.append(name, side.events(1), NO_STREAM)

    async with side.connect() as conn:
        await append([f"{side.name}-first", f"{side.name}-second"])
        with side.timed(calls):
            for call in range(calls):
                await append([f"{side.name}-{call}-{number}" for number in range(streams)])


ROWS = [
    Row("read 300 typed events", _read_typed),
    Row("append a typed event", _append_typed),
    Row("a command on a new stream", partial(_send_commands, length=0, calls=30)),
    Row("a command on 10 events", partial(_send_commands, length=10, calls=10)),
    Row("a command on 1,000 events", partial(_send_commands, length=1000, calls=2)),
    Row("a command on 10 events, with snapshots", partial(_send_commands, length=10, calls=10, every=100)),
    Row("a command on 2,500 events, with snapshots", partial(_send_commands, length=2500, calls=3, every=100)),
    Row("`append_many`, 2 streams", partial(_append_to_several, streams=2, calls=15, is_atomic=False)),
    Row("`append_many`, 200 streams", partial(_append_to_several, streams=200, calls=1, is_atomic=False)),
    Row("`append_atomically`, 2 streams", partial(_append_to_several, streams=2, calls=15, is_atomic=True)),
    Row("`append_atomically`, 50 streams", partial(_append_to_several, streams=50, calls=3, is_atomic=True)),
]
