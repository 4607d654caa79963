"""Replicas in processes of their own get SIGTERM under load. As a program, this file is such a replica."""

import signal
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from tests.sessions.steps import TCP
from tests.support.read_models import until
from tests.support.replica_processes import start, url_of
from trio_extreme import (
    ALL,
    START,
    FileCheckpoints,
    Filter,
    GroupListener,
    Listener,
    NewEvent,
    PersistentSettings,
    PostgresCheckpoints,
    Settings,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node
from trio_extreme.embedded.versions import ALL_VERSIONS

__all__ = ["start"]

LONG = 600
"""Seconds for every timeout. Any that a busy machine exceeds would rightly repeat events."""
BACKLOG = 100
"""The writer waits while a listener is this many events behind."""

NAMES = ("concurrent", "group", "standby", "partitions")


def patient(settings):
    return settings.replace(heartbeat_timeout=LONG, attempt_timeout=LONG, operation_timeout=LONG, close_timeout=LONG)


@pytest.fixture
async def node(monkeypatch):
    monkeypatch.setitem(ALL_VERSIONS, TCP, replace(ALL_VERSIONS[TCP], heartbeat_timeout=LONG))
    async with open_node(version=TCP) as opened:
        yield opened


def mailing(folder, name):
    """Return a handler whose effect no transaction undoes."""

    async def mail(event, *_):
        with Path(folder, name).open("a") as file:  # noqa: ASYNC230 - one short write
            file.write(f"{event.number}\n")
        await trio.sleep(0.002 if name == "standby" else 0.02 + event.number % 3 / 100)

    return mail


async def replica(url, dsn, folder):
    store, file = PostgresCheckpoints(dsn, timeout=LONG), FileCheckpoints(Path(folder, "checkpoints.json"))
    concurrent, group, standby, partitions = (mailing(folder, name) for name in NAMES)
    of_orders = {"checkpoints": store, "filter": Filter.by_stream("orders"), "key": lambda event: event.number}
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with (
            open_connection(patient(Settings.from_url(url))) as conn,
            run_listeners(
                Listener(conn, "orders", concurrent, checkpoints=file, standby=True, concurrency=8),
                GroupListener(conn, "orders", "mail", group, concurrency=8),
                Listener(conn, "orders", standby, checkpoints=store, standby=True),
                Listener(conn, ALL, partitions, partitions=8, **of_orders),
                grace=LONG,
            ),
        ):
            print("started", flush=True)
            await anext(signals)


@pytest.mark.postgres
async def test_a_rolling_deploy_under_load_repeats_no_event(conn, node, start, dsn, tmp_path):
    async def write():
        nonlocal written
        while not is_done:
            written = (await conn.append("orders", [NewEvent("Placed") for _ in range(10)])).last + 1
            await trio.sleep(0.1)
            await until(lambda: all(len(sent(name)) >= written - BACKLOG for name in NAMES), 0.1)  # noqa: B023 - it is called at once

    async def start_replica():
        await (started := start(__name__, url_of(node.port), dsn, tmp_path)).started()
        return started

    def sent(name):
        return Counter(map(int, (tmp_path / name).read_text().split()))

    written, is_done = 0, False
    for name in NAMES:
        (tmp_path / name).touch()
    await conn.create_persistent("orders", "mail", PersistentSettings(start_from=START, message_timeout=LONG))
    async with trio.open_nursery() as nursery:
        replicas = [await start_replica() for _ in range(2)]
        nursery.start_soon(write)
        for _ in range(4):
            replicas.append(await start_replica())
            await trio.sleep(1)
            (old := replicas.pop(0)).process.terminate()
            await until(lambda: old.process.poll() is not None)
            assert old.process.returncode == 0
        is_done = True
    await until(lambda: all(len(sent(name)) == written for name in NAMES), 0.1)
    assert {name: max(sent(name).values()) for name in NAMES} == dict.fromkeys(NAMES, 1)


if __name__ == "__main__":
    trio.run(replica, *sys.argv[1:])
