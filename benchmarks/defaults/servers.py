"""The embedded nodes of the comparison, and the events that they hold. Each runs in a process of its own."""

import json
import ssl
import sys
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import trustme

from benchmarks.peer import running
from trio_extreme import NewEvent, blocking
from trio_extreme.testing.threaded import serve_event_store

TYPE = "Sold"
DATA = json.dumps({"item": 7, "text": "x" * 180}).encode()
LARGE = b"x" * 500_000
LENGTHS = {"large": 8, "short": 300, "rare": 5, "backlog": 40_000}
"""The streams that every work can read."""
GROUPS = {"few": 2, "many": 100}
"""The streams that have persistent subscriptions."""


class Servers(NamedTuple):
    """The servers and helpers of one run."""

    url: str
    #: The same node, 30 ms away.
    distant_url: str
    #: Another node, with TLS and a password. It has only the stream "large".
    tls_url: str
    #: Another process, which can append live events.
    feeder: Executor
    folder: Path


@contextmanager
def running_servers() -> Iterator[Servers]:
    with (
        TemporaryDirectory() as folder,
        running("benchmarks.grpc_clients", "--serve") as (port, _),
        running("benchmarks.grpc_clients", f"--relay={port}") as (distant_port, _),
        running("benchmarks.defaults.servers", f"{folder}/ca.pem") as (tls_port, _),
        # The threads of gRPC do not survive a fork.
        ProcessPoolExecutor(1, get_context("spawn")) as feeder,
    ):
        url, distant_url = (f"kurrentdb://127.0.0.1:{each}?tls=false" for each in (port, distant_port))
        tls_url = f"kurrentdb://admin:changeit@127.0.0.1:{tls_port}?tlsCaFile={folder}/ca.pem"
        _fill(url, tls_url)
        yield Servers(url, distant_url, tls_url, feeder, Path(folder))


def _fill(url: str, tls_url: str) -> None:
    for each in url, tls_url:
        with blocking.open_connection(each) as conn:
            for _ in range(LENGTHS["large"]):
                conn.append("large", NewEvent("Large", LARGE))
    with blocking.open_connection(url) as conn:

        def append(stream: str, count: int) -> None:
            conn.append(stream, [NewEvent(TYPE, DATA, is_json=True) for _ in range(count)])

        append("short", LENGTHS["short"])
        for thousand in range(LENGTHS["backlog"] // 1000):
            append("backlog", 1000)
            if thousand < LENGTHS["rare"]:
                append("rare", 1)
        for stream, count in GROUPS.items():
            for number in range(count):
                conn.create_persistent(stream, f"group{number}")


def _serve_with_tls(authority_file: str) -> None:
    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(authority_file)
    context.set_alpn_protocols(["h2"])
    with serve_event_store(http_tls=context) as server:
        print(server.settings.http_port, flush=True)
        # The parent process holds the other end.
        sys.stdin.read()


if __name__ == "__main__":
    _serve_with_tls(sys.argv[1])
