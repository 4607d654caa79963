"""`python -m tests.embedded.storage.persisting FILE`: a node that keeps its log in a file, to be killed.

It prints its port, and runs until it is killed or its standard input ends.
"""

import sys
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE, Popen

import trio

from trio_extreme.embedded import open_node

ROOT = Path(__file__).parents[3]


async def _serve(path):
    async with open_node(path=path) as node:
        print(node.port, flush=True)  # noqa: T201 - to the process that asked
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


if __name__ == "__main__":
    trio.run(_serve, sys.argv[1])
