"""examples/service, run as its docstrings say."""

import os
import signal
import socket
import sqlite3
import subprocess
import sys
from contextlib import asynccontextmanager, closing, suppress
from decimal import Decimal
from functools import partial
from pathlib import Path
from uuid import uuid4

import httpx
import psycopg
import pytest
import trio

from examples.service.accounts import TYPES, Deposited, Overdrawn, Withdrawn, book, evolve
from examples.service.balances import Balances
from examples.service.web import make_app
from tests.support.listening import running
from tests.support.postgres import dsn, postgres
from tests.support.reaper import tie_to_this_process
from tests.support.systems import needs_signals
from trio_extreme import Aggregates, open_connection, run_listeners
from trio_extreme.embedded import open_node

__all__ = ["dsn", "postgres"]

ROOT = Path(__file__).parents[2]
TIMEOUT = 60


class Replica:
    """A process of the service, and a client for it."""

    def __init__(self, process, client):
        self.process, self._client = process, client

    async def get(self, path):
        # In a thread, because httpx's async client leaves a generator open when a connection is reset.
        return await trio.to_thread.run_sync(self._client.get, path)

    async def pay(self, kind, amount, **more):
        post = partial(self._client.post, f"/accounts/ana/{kind}", json={"amount": amount, **more})
        return (await trio.to_thread.run_sync(post)).status_code

    async def until(self, path, **wanted):
        """Wait until a page has these members, and return its status code."""
        with trio.fail_after(TIMEOUT):
            while True:
                assert self.process.poll() is None
                with suppress(httpx.TransportError):
                    response = await self.get(path)
                    page = response.json()
                    if path == "/health":
                        (own,) = page["listeners"]
                        page = {"connected": page["is_connected"], "listener": own["state"]} | own
                    if wanted.items() <= page.items():
                        return response.status_code
                await trio.sleep(0.05)

    async def terminate(self):
        self.process.send_signal(signal.SIGTERM)
        return await trio.to_thread.run_sync(self.process.wait, TIMEOUT)


@asynccontextmanager
async def replica(folder, **variables):
    # The process inherits the socket, so no other program can take its port first.
    with socket.create_server(("127.0.0.1", 0)) as listening:
        defaults = {"TRIO_EXTREME_URL": "", "DATABASE_URL": "", "PYTHONPATH": str(ROOT)}
        environment = os.environ | defaults | variables | {"BIND": f"fd://{listening.fileno()}"}
        command = [sys.executable, "-m", "examples.service"]
        process = subprocess.Popen(command, cwd=folder, env=environment, pass_fds=[listening.fileno()])  # noqa: ASYNC220 - it returns at once
        tie_to_this_process(process)
        url = f"http://127.0.0.1:{listening.getsockname()[1]}"
    with process:
        try:
            with httpx.Client(base_url=url, timeout=TIMEOUT, trust_env=False) as client:
                started = Replica(process, client)
                await started.until("/health", connected=True)
                yield started
        finally:
            process.kill()


async def book_on_a_replica(conn, change):
    return await Aggregates(conn, TYPES, initial=Decimal, evolve=evolve).decide("account-ana", partial(book, change))


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_commands_at_the_same_time_never_overdraw(conn):
    await book_on_a_replica(conn, Deposited(Decimal(100)))
    paid = []

    async def withdraw():
        with suppress(Overdrawn):
            paid.append(await book_on_a_replica(conn, Withdrawn(Decimal(30))))

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(withdraw)
    assert len(paid) == 3


@pytest.mark.long
@needs_signals
async def test_by_default_it_needs_no_server_and_no_database(tmp_path):
    async with replica(tmp_path) as service:
        assert (await service.get("/accounts/ana")).status_code == 404
        once = str(uuid4())
        assert [await service.pay("deposits", "12.50", id=once) for _ in range(2)] == [200, 200]
        assert [await service.pay("withdrawals", amount) for amount in ("2", "11", "0.001")] == [200, 409, 422]
        assert await service.until("/accounts/ana", balance="10.50") == 200
        assert await service.until("/health", listener="live") == 200
        assert await service.terminate() == 0
    assert {"events.db", "balances.db"} <= {path.name for path in tmp_path.iterdir()}


@pytest.mark.postgres
@pytest.mark.parametrize("version", ["22.10", pytest.param("26.1", marks=pytest.mark.long)])
async def test_two_replicas_count_each_payment_once_through_a_deploy_and_outages(tmp_path, postgres, dsn, version):
    async def keep_paying(replicas, count):
        for _ in range(count):
            id_ = str(uuid4())
            for service in replicas * 20:
                with suppress(httpx.TransportError):
                    if await service.pay("deposits", "1", id=id_) == 200:
                        break

    async with open_node(version=version) as node:
        tcp = f"eventstore://admin:changeit@127.0.0.1:{node.port}"
        grpc = f"kurrentdb://admin:changeit@127.0.0.1:{node.http_port}?tls=false"
        variables = {"TRIO_EXTREME_URL": tcp if node.port else grpc, "DATABASE_URL": dsn}
        async with replica(tmp_path, **variables) as old, replica(tmp_path, **variables) as new:
            assert await new.until("/health", listener="waiting") == 200
            await keep_paying([new], 2)
            assert await old.until("/accounts/ana", balance="2.00") == 200

            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(keep_paying, [old, new], 10)
                await trio.sleep(0.1)
                assert await old.terminate() == 0
            assert await new.until("/health", listener="live") == 200

            await trio.to_thread.run_sync(postgres.stop)
            assert await new.until("/health", listener="offline") == 503
            assert (await new.get("/accounts/ana")).status_code == 503
            await keep_paying([new], 1)
            await trio.to_thread.run_sync(postgres.start)
            assert await new.until("/health", listener="live") == 200

            node.faults.kill()
            assert await new.until("/health", connected=False) == 503
            node.faults.start()
            assert await new.until("/health", listener="live", lag_seconds=0) == 200
            await new.until("/accounts/ana", balance="33.00")
        async with open_connection(node.settings) as conn:
            assert await conn.last_number("account-ana") == 32
    assert not list(tmp_path.iterdir())


@pytest.mark.postgres
async def test_a_replica_stays_in_service_while_a_migration_holds_up_the_read_model(tmp_path, dsn):
    async with replica(tmp_path, DATABASE_URL=f"{dsn}?options=-clock_timeout%3D100") as service:
        with psycopg.connect(dsn) as migration:
            migration.execute("ALTER TABLE balances ADD COLUMN note TEXT")
            assert await service.pay("deposits", "1") == 200
            assert await service.until("/health", listener="offline") == 200
        assert await service.until("/accounts/ana", balance="1.00") == 200


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_a_charge_and_its_refund_with_one_key_are_each_applied_once(conn, tmp_path):
    await conn.append("account-ana", TYPES.encode(Deposited(Decimal(100))))
    balances, payment = Balances(conn, str(tmp_path / "balances.db")), {"amount": "30", "id": str(uuid4())}
    async with run_listeners(balances.listener) as listeners:
        app = make_app(conn, balances, listeners)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            for operation in ["withdrawals", "deposits"] * 2:
                response = await client.post(f"http://service/accounts/ana/{operation}", json=payment)
                assert response.json() == {"id": payment["id"]}
    assert [event.type async for event in conn.read_stream("account-ana")] == ["Deposited", "Withdrawn", "Deposited"]


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_the_health_check_fails_if_the_server_is_lost_while_it_asks_the_database(node, conn, tmp_path):
    class SlowBalances(Balances):
        async def is_reachable(self):
            node.faults.kill()
            await trio.sleep(1)
            return True

    balances = SlowBalances(conn, str(tmp_path / "balances.db"))
    async with run_listeners(balances.listener) as listeners:
        assert listeners.is_ready
        async with httpx.AsyncClient(transport=httpx.ASGITransport(make_app(conn, balances, listeners))) as client:
            response = await client.get("http://service/health")
    assert (response.status_code, response.json()["is_connected"]) == (503, False)


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_a_dead_letter_gets_into_the_table_once_the_cause_is_fixed(conn, tmp_path):
    path = tmp_path / "balances.db"
    balances = Balances(conn, str(path))
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        async with running(balances.listener):
            db.execute("CREATE TRIGGER broken BEFORE INSERT ON balances BEGIN SELECT RAISE(ABORT, 'no'); END")
            written = await book_on_a_replica(conn, Deposited(Decimal(5)))
            await balances.listener.reached(written)
            assert balances.listener.status.dead_letters == 1
            db.execute("DROP TRIGGER broken")
            await trio.sleep(10)
            assert db.execute("SELECT * FROM balances").fetchall() == [("ana", 500)]
