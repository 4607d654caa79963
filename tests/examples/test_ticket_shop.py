"""The ticket shop stays exact through kills, a slow bank and an erasure."""

import re
import signal
import sqlite3
from contextlib import closing, contextmanager
from functools import partial

import httpx
import pytest

from tests.bridge.conftest import server
from tests.support.example_processes import TIMEOUT, running
from trio_extreme import NewEvent, StreamDeleted, blocking

__all__ = ["server"]

pytestmark = [pytest.mark.slow, pytest.mark.versions("26.1")]

WITH_SLOW_BANK = """
import asyncio, os, runpy
from examples.ticket_shop import bank

async def charge_later(idempotency_key, charge=bank.charge):
    while "slow" in idempotency_key and not os.path.exists("answer"):
        await asyncio.sleep(0.02)
    return await charge(idempotency_key)

bank.charge = charge_later
runpy.run_module("examples.ticket_shop", run_name="__main__")
"""


@pytest.fixture
def conn(server):
    with blocking.open_connection(server.connection_string) as opened:
        yield opened


@pytest.fixture
def start(server, tmp_path):
    (tmp_path / "with_slow_bank.py").write_text(WITH_SLOW_BANK)
    variables = {"TRIO_EXTREME_URL": server.connection_string, "SHOP_SECRET": "s", "PORT": "0", "PYTHONUNBUFFERED": "1"}
    return partial(open_shop, tmp_path, variables)


@contextmanager
def open_shop(folder, variables, module="examples.ticket_shop", hold=600):
    """Yield the program and a client. At the end, the program is killed."""
    with running(folder, variables | {"HOLD_SECONDS": str(hold)}, module) as shop:
        url = shop.until(lambda: re.search(r"http://\S+", shop.log))[0]
        with httpx.Client(base_url=url, timeout=TIMEOUT, trust_env=False) as client:
            yield shop, client


def until_status(shop, client, seat, orders):
    shop.until(lambda: client.get(f"/seats/{seat}/orders").json() == orders)


def register(client, name, email, request="1"):
    return client.put(f"/customers/{name}", json={"email": email, "request": request}).status_code


def types_of(conn, stream):
    return [event.type for event in conn.read_stream(stream)]


def test_a_deadline_survives_a_kill_and_no_step_counts_twice(start, conn, tmp_path):
    with start() as (shop, client):
        assert [client.put(f"/seats/1/orders/{order}").status_code for order in "aab"] == [202, 202, 409]
        until_status(shop, client, 1, {"a": "Confirmed"})
    with start(hold=0.5) as (shop, client):
        client.put("/seats/2/orders/declined")
    # As if it had died before each checkpoint: all events are delivered again.
    (tmp_path / "steps.json").unlink()
    with start() as (shop, client):
        until_status(shop, client, 2, {"declined": "Expired"})
        client.put("/seats/2/orders/c")
        until_status(shop, client, 2, {"declined": "Expired", "c": "Confirmed"})
        assert shop.terminate() == -signal.SIGTERM
        assert "Traceback" not in shop.log
    assert types_of(conn, "seat-1") == ["Reserved", "Confirmed"]
    assert types_of(conn, "seat-2") == ["Reserved", "Expired", "Reserved", "Confirmed"]


def test_a_late_payment_is_refunded_and_an_erased_address_is_unreadable_and_free(start, conn, tmp_path):
    with start("with_slow_bank", hold=0) as (shop, client):
        client.put("/seats/1/orders/slow")
        assert [register(client, "ana", "ana@example.org") for _ in range(2)] == [200, 200]
        assert (register(client, "eve", "Ana@example.org"), register(client, "ana", "other@example.org")) == (409, 409)
        assert client.get("/customers/ana").json() == "ana@example.org"
        until_status(shop, client, 1, {"slow": "Expired"})

        # The payment, which still hangs, does not hold up the erasure.
        with blocking.fail_after(TIMEOUT), conn.subscribe("key-ana") as events:
            next(events)
            client.delete("/customers/ana")
            with pytest.raises(StreamDeleted):
                next(events)
        assert client.get("/customers/ana").json() is None
        assert register(client, "eve", "ana@example.org") == 200

    # The checkpoint is before the payment, so the erasure is delivered again.
    with start("with_slow_bank") as (shop, client):
        (tmp_path / "answer").touch()
        shop.until(lambda: "refunded 1/slow" in shop.log)
        until_status(shop, client, 1, {"slow": "TooLate"})
        assert register(client, "bob", "ana@example.org") == 409
    assert [event for event in conn.read_all() if b"example.org" in event.data] == []


def test_an_unreadable_event_blocks_no_other_seat_but_an_error_of_a_listener_ends_the_service(start, conn, tmp_path):
    with start() as (shop, client):
        conn.append("seat-1", NewEvent.json("Reserved", {}))
        client.put("/seats/2/orders/a")
        until_status(shop, client, 2, {"a": "Confirmed"})
        assert "UnreadableEvent" in shop.log
        with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None, timeout=TIMEOUT)) as db:
            db.execute("UPDATE trio_extreme_checkpoints SET checkpoint = 'nonsense'")
        conn.append("seat-3", NewEvent.json("Expired", {"seat": "3", "order": "a"}))
        assert shop.process.wait(TIMEOUT) == 1
        assert "is damaged" in shop.log
