"""The ticket shop stays exact through kills, a slow bank and an erasure."""

import asyncio
import os
import re
import runpy
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from tests.faces.conftest import server
from tests.faces.using import AIO, PATIENCE
from trio_extreme import NewEvent, StreamDeleted, blocking

__all__ = ["server"]

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SHOP = ROOT / "examples" / "ticket_shop.py"
OUTPUT = "eve: the name or the address is taken\nana: ana@example.org Confirmed\nana's second card: Expired\n"


@pytest.fixture
def version():
    return "26.1"


@pytest.fixture(autouse=True)
def environment(server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TRIO_EXTREME_URL", server.connection_string)
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)


def test_a_deadline_survives_a_kill_and_no_step_counts_twice(server):
    command = [sys.executable, "-W", "error", str(SHOP)]
    with blocking.open_connection(server.connection_string) as conn:
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as shop:
            try:
                with blocking.fail_after(PATIENCE), conn.subscribe("seat-2") as events:
                    next(iter(events))
            finally:
                shop.kill()
        # As if it had died before each checkpoint: all events are delivered again.
        Path("shop.json").unlink()
        ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
        assert (ended.stderr, ended.stdout) == ("", OUTPUT)
        streams = "seat-1", "payment-1/order-1", "seat-2"
        stored = [[event.type for event in conn.read_stream(each)] for each in streams]
    assert stored == [["Reserved", "Confirmed"], ["Paid"], ["Reserved", "Expired"]]


def test_a_late_payment_is_refunded_and_an_erased_address_is_unreadable_and_free():
    names = runpy.run_path(str(SHOP))["run"].__globals__
    shop = SimpleNamespace(**names)

    async def day():
        expired, refunded = asyncio.Event(), asyncio.Queue()
        names["charge_card"] = lambda idempotency_key: expired.wait()
        names["refund_card"] = lambda idempotency_key: refunded.put(f"refund of {idempotency_key}")
        reserved = shop.Reserved("1", "slow", time.time())
        await shop.seats.decide("seat-1", partial(shop.reserve, reserved))
        await shop.register("ana", "ana@example.org", "1")
        assert await shop.email_of("ana") == "ana@example.org"
        for name, email in ("eve", "ana@example.org"), ("ana", "other@example.org"):
            with pytest.raises(shop.Refused):
                await shop.register(name, email, "1")
        async with shop.conn.subscribe("seat-1", after=0) as events:
            assert (await anext(events)).type == "Expired"
        # The payment, which still hangs, does not hold up the erasure.
        with pytest.raises(StreamDeleted):  # noqa: PT012 - the delete may come at any step
            async with shop.conn.subscribe("key-ana", after=0) as events:
                erased = await shop.customers.decide("customer-ana", shop.erase)
                await anext(events)
        expired.set()
        assert await refunded.get() == "refund of payment-1/slow"
        await shop.table.reached(await shop.conn.head())
        assert shop.query("SELECT * FROM orders") == [("1", "slow", "TooLate", None)]
        assert await shop.email_of("ana") is None
        await shop.register("eve", "ana@example.org", "2")
        # Delivered again, the erasure does not free the address of its new owner.
        await shop.workflow(await shop.conn.read_event("customer-ana", erased.last))
        with pytest.raises(shop.Refused):
            await shop.register("bob", "ana@example.org", "3")
        assert [event async for event in shop.conn.read_all() if b"example.org" in event.data] == []

    AIO.run(shop.run(day))


WEB = """
import asyncio, runpy, sys, uvicorn
from fastapi import FastAPI
from trio_extreme import MemoryCheckpoints, aio

async def fail(event):
    raise ZeroDivisionError

shop = runpy.run_path(sys.argv[1])["run"].__globals__
shop["steps"] = aio.Listener(shop["conn"], "trouble", fail, checkpoints=MemoryCheckpoints())
run, app = shop["run"], FastAPI()
app.get("/orders")(lambda: shop["query"]("SELECT id FROM orders"))
"""


@pytest.mark.parametrize("ending", ["signal", "error"])
def test_as_a_web_service_it_ends_after_a_signal_or_an_error_of_a_listener(server, ending):
    (line,) = re.findall(r"`(asyncio.run.*uvicorn.*)`", (ROOT / "docs/workflows.md").read_text("utf-8"))
    command = [sys.executable, "-c", WEB + line.replace("8000", "0"), str(SHOP)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as shop:
        try:
            url = next(found[0] for logged in shop.stderr if (found := re.search(r"http://\S+", logged)))
            # The table exists before the port is open.
            assert httpx.get(f"{url}/orders", trust_env=False).json() == []
            if ending == "signal":
                shop.terminate()
                assert shop.wait(PATIENCE) != 0
            else:
                with blocking.open_connection(server.connection_string) as conn:
                    conn.append("trouble", NewEvent("Trouble"))
                assert shop.wait(PATIENCE) == 1
                assert "ZeroDivisionError" in shop.stderr.read()
        finally:
            shop.kill()
