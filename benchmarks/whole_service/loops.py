"""A replica on kurrentdbclient and psycopg: `python -m benchmarks.whole_service.loops URL DSN`.

Each read model has a loop and a connection, and tries an advisory lock every second. A command that waits for a read
model reads its checkpoint every 10 ms.
"""

import asyncio
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import kurrentdbclient as official
from psycopg import AsyncConnection
from pydantic import TypeAdapter

from benchmarks.whole_service.replica import ADD, CLASSES, KINDS_OF, MODELS, SETUP, Replica, prefix_of

_ADAPTERS = {cls.__name__: TypeAdapter[Any](cls) for cls in CLASSES}
_SETUP = f"""{SETUP};
    CREATE TABLE IF NOT EXISTS checkpoints (model INTEGER PRIMARY KEY, position BIGINT);
    INSERT INTO checkpoints SELECT generate_series(0, {MODELS[-1]}) ON CONFLICT DO NOTHING"""
_LOAD = "SELECT position FROM checkpoints WHERE model = %s"
_SAVE = "UPDATE checkpoints SET position = %s WHERE model = %s"


async def _fetch(db: AsyncConnection[Any], sql: str, model: int) -> Any:
    cursor = await db.execute(sql, [model])
    ((value,),) = await cursor.fetchall()
    return value


def _parse(event: official.RecordedEvent) -> Any:
    return _ADAPTERS[event.type].validate_json(event.data)


async def _listen(client: official.AsyncKurrentDBClient, db: AsyncConnection[Any], model: int) -> None:
    while not await _fetch(db, "SELECT pg_try_advisory_lock(%s)", model):  # noqa: ASYNC110 - the loop that is measured
        await asyncio.sleep(1)
    events = await client.subscribe_to_all(
        commit_position=await _fetch(db, _LOAD, model),
        filter_include=[prefix_of(kind) for kind in KINDS_OF[model]],
        filter_by_stream_name=True,
        filter_by_prefix=True,
    )
    await db.set_autocommit(False)
    async for event in events:
        await db.execute(ADD, [model, event.stream_name, _parse(event).count])
        await db.execute(_SAVE, [event.commit_position, model])
        await db.commit()


@dataclass
class Application:
    """The commands."""

    client: official.AsyncKurrentDBClient
    db: AsyncConnection[Any]

    async def decide(self, stream: str, body: Any) -> int:
        bodies = []
        with suppress(official.exceptions.NotFoundError):
            bodies = [_parse(event) async for event in await self.client.read_stream(stream)]
        name = type(body).__name__
        event = official.NewEvent(name, _ADAPTERS[name].dump_json(body))
        version = len(bodies) - 1 if bodies else official.StreamState.NO_STREAM
        return await self.client.append_to_stream(stream, events=[event], current_version=version)

    async def reached(self, model: int, written: int) -> None:
        while (await _fetch(self.db, _LOAD, model) or -1) < written:  # noqa: ASYNC110 - the loop that is measured
            await asyncio.sleep(0.01)


async def _run(url: str, dsn: str) -> None:
    began = time.perf_counter()
    db = await AsyncConnection.connect(dsn, autocommit=True)
    await db.execute(_SETUP.encode())
    async with official.AsyncKurrentDBClient(url) as client, asyncio.TaskGroup() as tasks:
        await client.connect()
        for model in MODELS:
            tasks.create_task(_listen(client, await AsyncConnection.connect(dsn, autocommit=True), model))
        await Replica(Application(client, db), asyncio.sleep, asyncio.to_thread).serve(began)


if __name__ == "__main__":
    asyncio.run(_run(*sys.argv[1:]))
