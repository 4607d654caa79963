"""Ways to open a node's file. As a program, this serves one until it is killed or its standard input ends."""

import sys
from contextlib import closing, contextmanager
from pathlib import Path
from subprocess import PIPE, Popen

import trio

from trio_extreme.embedded import open_node
from trio_extreme.embedded.storage.sqlite_storage import SqliteStorage
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import VERSIONS

ROOT = Path(__file__).parents[3]


@contextmanager
def open_file(path, version="4.1.1"):
    """Yield a store. A new log begins with a record of 168 bytes."""
    with closing(SqliteStorage(path, VERSIONS[version])) as storage:
        yield Store(VERSIONS[version], storage=storage)


def flush(storage):
    storage.commit(pending := storage.take())
    storage.settle(pending)


async def _serve(path):
    async with open_node(path=path) as node:
        print(node.port, node.http_port, sep="\n", flush=True)
        async for _ in trio.wrap_file(sys.stdin):
            pass


@contextmanager
def running_node(path):
    """Yield the process and its port, and kill it afterwards."""
    command = [sys.executable, "-m", "tests.embedded.storage.persisting", str(path)]
    with Popen(command, cwd=ROOT, stdin=PIPE, stdout=PIPE) as process:
        try:
            yield process, int(process.stdout.readline())
        finally:
            process.kill()


def read_web_port(process):
    """Return the port of the web interface of `running_node`. Call it only once."""
    return int(process.stdout.readline())


if __name__ == "__main__":
    trio.run(_serve, sys.argv[1])
