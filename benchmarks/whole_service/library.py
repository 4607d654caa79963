"""A replica on this library: `python -m benchmarks.whole_service.library API LAYOUT URL DSN`."""

import asyncio
import sys
import time
from types import ModuleType
from typing import Any

import psycopg  # noqa: F401 - the library imports it late, and imports do not count on either side
import pydantic  # noqa: F401 - the same
import trio

import trio_extreme
from benchmarks.whole_service.replica import ADD, CLASSES, KINDS, KINDS_OF, MODELS, SETUP, Replica, prefix_of
from trio_extreme import ALL, EventTypes, Filter, Handlers, PostgresCheckpoints, ReadModelVersion, TypedEvent, aio

_TYPES = EventTypes[Any](*CLASSES)


def _handlers_of(model: int) -> Handlers:
    async def add(event: TypedEvent[Any], db: Any) -> None:
        db.defer(ADD, [model, event.stream, event.body.count])

    handlers = Handlers(_TYPES)
    for kind in KINDS_OF[model]:
        handlers.on(CLASSES[kind])(add)
    return handlers


class Application:
    """The listeners and the aggregates."""

    def __init__(self, api: ModuleType, conn: Any, layout: str, dsn: str) -> None:
        def listener(name: str, handlers: Handlers, kinds: Any, store: PostgresCheckpoints) -> Any:
            wanted = Filter.by_stream(*map(prefix_of, kinds))
            return api.Listener(conn, ALL, handlers, checkpoints=store, name=name, filter=wanted, standby=True)

        def store_of(model: int) -> PostgresCheckpoints:
            if layout == "versioned":
                return PostgresCheckpoints(dsn, setup=SETUP, version=ReadModelVersion(f"model{model}", "1"))
            return shared

        shared = PostgresCheckpoints(dsn, setup=SETUP)
        if layout == "combined":
            self.listeners = [listener("all", Handlers.all(*map(_handlers_of, MODELS)), KINDS, shared)]
        else:
            self.listeners = [
                listener(f"model{model}", _handlers_of(model), KINDS_OF[model], store_of(model)) for model in MODELS
            ]
        self._totals = api.Aggregates(conn, _TYPES, initial=lambda: 0, evolve=lambda total, body: total + body.count)

    async def decide(self, stream: str, body: Any) -> Any:
        return await self._totals.decide(stream, lambda _: [body])

    async def reached(self, model: int, written: Any) -> None:
        await self._listener_of(model).reached(written)

    def is_in_status(self, model: int, written: Any) -> bool:
        place = self._listener_of(model).status.place
        return place is not None and place >= written.position

    def _listener_of(self, model: int) -> Any:
        return self.listeners[model % len(self.listeners)]


async def _run(api: ModuleType, layout: str, url: str, dsn: str) -> None:
    sleep, to_thread = (asyncio.sleep, asyncio.to_thread) if api is aio else (trio.sleep, trio.to_thread.run_sync)
    began = time.perf_counter()
    async with api.open_connection(url) as conn:
        application = Application(api, conn, layout, dsn)
        async with api.run_listeners(*application.listeners):
            await Replica(application, sleep, to_thread).serve(began)


if __name__ == "__main__":
    api_name, layout, url, dsn = sys.argv[1:]
    if api_name == "asyncio":
        asyncio.run(_run(aio, layout, url, dsn))
    else:
        trio.run(_run, trio_extreme, layout, url, dsn)
