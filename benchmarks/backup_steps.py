"""One step of `benchmarks.backups`, in a process of its own: a command, or the minimal loop that it is compared with.

The last line on standard error has the seconds of processor time, without the imports, and the peak memory in bytes.
"""

import json
import sys
import time
from hashlib import sha256
from importlib import import_module
from itertools import groupby, islice
from operator import itemgetter
from typing import Any
from uuid import UUID

import trio

from benchmarks.memory import peak_memory
from trio_extreme import Event, NewAppend, NewEvent, open_connection
from trio_extreme.cli import main

_CALL = 2000
"""Events in one call of `append_many`."""


def _to_line(event: Event) -> str:
    members = {
        "stream": event.stream,
        "number": event.number,
        "id": str(event.id),
        "type": event.type,
        "created": event.created.isoformat(),
        "data": event.data.decode(),
        "metadata": event.metadata.decode(),
        "position": str(event.position),
    }
    return json.dumps(members) + "\n"


def _to_event(row: dict[str, Any]) -> NewEvent:
    return NewEvent.json(row["type"], row["data"], row["metadata"], id=UUID(row["id"]))


async def _read(url: str) -> None:
    async with open_connection(url) as conn, conn.read_all() as reader:
        async for page in reader.pages():
            sys.stdout.write("".join(map(_to_line, page)))


async def _append(url: str) -> None:
    async with open_connection(url) as conn:
        while rows := [json.loads(line) for line in islice(sys.stdin, _CALL)]:
            runs = groupby(rows, itemgetter("stream"))
            await conn.append_many([NewAppend(stream, list(map(_to_event, run))) for stream, run in runs])


def _parse() -> None:
    digest = sha256()
    for line in sys.stdin.buffer:
        json.loads(line)
        digest.update(line)


def _main() -> None:
    # The command line would import these while it is timed.
    for command in ("copy", "export", "import_", "verify"):
        import_module(f"trio_extreme.cli.{command}")
    began = time.process_time()
    try:
        match sys.argv[1:]:
            case ["read-loop", url]:
                trio.run(_read, url)
            case ["append-loop", url]:
                trio.run(_append, url)
            case ["parse-loop"]:
                _parse()
            case _:
                main()
    finally:
        print(time.process_time() - began, peak_memory(), file=sys.stderr)


if __name__ == "__main__":
    _main()
