"""`python -m benchmarks.tls`: the client's processor time with TLS and without, over both protocols.

The embedded nodes are in another process. For live events, they write about one TLS record per event, as servers do.
The client is blocked while a burst is appended, so that it finds a backlog. The two sides of a row take turns.
"""

import argparse
import json
import ssl
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from statistics import median
from typing import Any

import trio
import trio.testing
import trustme

from benchmarks.memory import settle_memory
from benchmarks.peer import EVENT_SIZE
from trio_extreme import Connection, NewEvent, Settings, open_connection
from trio_extreme.embedded import open_node

_SUBSCRIPTIONS, _BURST, _BURSTS = 100, 40, 4
_LIVE_RECORD = EVENT_SIZE + 130
"""Bytes of a pushed event with its headers."""


class _ServerObject(ssl.SSLObject):
    """Writes small records while `record_size` says so."""

    record_size = sys.maxsize

    def write(self, data: Any) -> int:
        for start in range(0, len(data), self.record_size):
            super().write(data[start : start + self.record_size])
        return len(data)


def _new_events(count: int) -> list[NewEvent]:
    return [NewEvent("Happened", b"x" * EVENT_SIZE) for _ in range(count)]


async def _serve(events: int) -> None:
    """Print the CA and the ports. Then append a burst to the node that each line of the input names."""
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    context.sslobject_class = _ServerObject
    async with AsyncExitStack() as stack:
        writers, ports = [], []
        for tls in None, context:
            node = await stack.enter_async_context(open_node(version="23.10", tls=tls, http_tls=tls))
            settings = node.settings.replace(tls=tls and _trusting(authority.cert_pem.bytes().decode()))
            writers.append(await stack.enter_async_context(open_connection(settings)))
            ports.append([settings.port, node.http_port])
            for _ in range(events // 500):
                await writers[-1].append("stored", _new_events(500))
        print(json.dumps([authority.cert_pem.bytes().decode(), ports]), flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            is_secure, is_live = json.loads(line)
            _ServerObject.record_size = _LIVE_RECORD if is_live else sys.maxsize
            for _ in range(_BURST * is_live):
                await writers[is_secure].append("live", _new_events(1))
            await trio.testing.wait_all_tasks_blocked(0.02)
            print(flush=True)


def _trusting(certificate: str) -> ssl.SSLContext:
    return ssl.create_default_context(cadata=certificate)


async def _read(conn: Connection, tell: Callable[[bool], None]) -> float:
    tell(False)  # noqa: FBT003 - the name is in `_tell`
    began = time.process_time()
    async with conn.read_stream("stored") as reader:
        async for event in reader:
            assert event.data
    return time.process_time() - began


async def _listen(conn: Connection, tell: Callable[[bool], None]) -> float:
    missing, done, seconds = 0, trio.Event(), 0.0

    async def follow(task_status: trio.TaskStatus[None]) -> None:
        nonlocal missing
        async with conn.subscribe_live("live") as events:
            task_status.started()
            async for event in events:
                assert event.data
                if not (missing := missing - 1):
                    done.set()

    async with trio.open_nursery() as nursery:
        for _ in range(_SUBSCRIPTIONS):
            await nursery.start(follow)
        for _ in range(_BURSTS):
            missing, done = _SUBSCRIPTIONS * _BURST, trio.Event()
            tell(True)  # noqa: FBT003 - as above
            began = time.process_time()
            with trio.fail_after(30):
                await done.wait()
            seconds += time.process_time() - began
        nursery.cancel_scope.cancel()
    return seconds


def _tell(nodes: subprocess.Popen[str], is_secure: bool, is_live: bool) -> None:  # noqa: FBT001 - given by `partial`
    """Have a node prepare for a work, and block until it has."""
    assert nodes.stdout is not None
    print(json.dumps([is_secure, is_live]), file=nodes.stdin, flush=True)
    nodes.stdout.readline()


_Work = Callable[[Connection, Callable[[bool], None]], Awaitable[float]]


async def _run(work: _Work, settings: Settings, tell: Callable[[bool], None]) -> float:
    async with open_connection(settings) as conn:
        return await work(conn, tell)


def _print_rows(nodes: subprocess.Popen[str], events: int, rounds: int) -> None:
    assert nodes.stdout is not None
    certificate, ports = json.loads(nodes.stdout.readline())
    works: dict[str, tuple[_Work, int]] = {
        "a bulk read": (_read, events // 500 * 500),
        f"{_SUBSCRIPTIONS} live subscriptions with a backlog": (_listen, _SUBSCRIPTIONS * _BURST * _BURSTS),
    }
    base = Settings(host="127.0.0.1", username="admin", password="changeit")
    print("| protocol | work | µs per event without TLS | with TLS | ratio |\n|---|---|--:|--:|--:|")
    for is_grpc in False, True:
        for name, (work, count) in works.items():
            sides = [
                partial(
                    _run,
                    work,
                    base.replace(port=port[is_grpc], grpc=is_grpc, tls=tls),
                    partial(_tell, nodes, bool(tls)),
                )
                for port, tls in zip(ports, (None, _trusting(certificate)), strict=True)
            ]
            seconds = [[trio.run(side) for side in sides] for _ in range(rounds)]
            plain, secure = (1e6 * median(side) / count for side in zip(*seconds, strict=True))
            ratios = [b / a for a, b in seconds]
            ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            print(f"| {'gRPC' if is_grpc else 'TCP'} | {name} | {plain:.1f} | {secure:.1f} | {ratio} |")


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tls", description=__doc__)
    parser.add_argument("--rounds", type=int, default=7, help="the median of this many counts (default %(default)s)")
    parser.add_argument("--events", type=int, default=30_000, help="in a bulk read (default %(default)s)")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        trio.run(_serve, arguments.events)
        return
    settle_memory()
    command = [sys.executable, "-m", "benchmarks.tls", "--serve", f"--events={arguments.events}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as nodes:
        _print_rows(nodes, arguments.events, arguments.rounds)


if __name__ == "__main__":
    _main()
