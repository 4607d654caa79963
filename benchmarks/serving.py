"""`python -m benchmarks.serving`: an embedded node in a process of its own; it prints the port it listens on.

An argument delays each of its answers by that many seconds, and a second argument selects the version. With `grpc` as
the third argument, it prints the port for gRPC.
"""

import sys

import trio

from trio_extreme.embedded import open_node


async def _main() -> None:
    async with open_node(version=sys.argv[2] if sys.argv[2:] else "4.1.1") as node:
        node.faults.delay(float(sys.argv[1]) if sys.argv[1:] else 0.0)
        print(node.http_port if sys.argv[3:] == ["grpc"] else node.port, flush=True)
        # The parent process holds the other end.
        await trio.to_thread.run_sync(sys.stdin.buffer.read)


if __name__ == "__main__":
    trio.run(_main)
