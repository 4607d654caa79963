"""Uses one extra as a program would: `python use_extra.py grpc`. `nox -s extras` runs it with no other installed."""

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import trio

import trio_extreme
from trio_extreme import NewEvent, PostgresCheckpoints, open_admin, open_connection
from trio_extreme.embedded import open_node


@dataclass
class Born:
    name: str


async def cli(node, conn):
    program = Path(sys.executable).with_name("trio-extreme")
    command = [program, "append", "people", "Born", "--url", f"eventstore://admin:changeit@127.0.0.1:{node.port}"]
    await trio.run_process(command, stdout=subprocess.DEVNULL)
    assert await conn.last_number("people") == 0


async def grpc(node, conn):
    async with open_connection(node.connection_string) as other:
        await other.append("people", NewEvent("Born"))
    assert await conn.last_number("people") == 0


async def otel(node, conn):
    from trio_extreme.telemetry import instrument  # noqa: PLC0415 - needs the extra

    assert (await instrument(conn).append("people", NewEvent("Born"))).last == 0


async def postgres(node, conn):
    # The constructor loads psycopg and its libpq, and parses the address with it.
    assert "shop" in repr(PostgresCheckpoints("postgresql://localhost/shop"))


async def projections(node, conn):
    query = "fromStream('people').when({$init: () => ({count: 0}), $any: (state) => ({count: state.count + 1})})"
    await conn.append("people", NewEvent.json("Born", {}))
    async with open_admin(node.settings) as admin:
        await admin.create_projection("count", query)
        await node.wait_for_projections()
        assert await admin.projection_state("count") == {"count": 1}


async def pydantic(node, conn):
    await conn.append("people", NewEvent.of(Born("Pera")))
    assert (await conn.read_event("people", 0)).parse(Born) == Born("Pera")


async def main(use):
    assert Path(trio_extreme.__file__).is_relative_to(sys.prefix)
    async with open_node(version="23.10", projections=True) as node, open_connection(node.settings) as conn:
        await use(node, conn)


if __name__ == "__main__":
    trio.run(main, globals()[sys.argv[1]])
