"""Outboxes in `trio-extreme listeners`, `doctor` and the page, and the action `skip`."""

import asyncio
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.cli.shell import run_on_terminal
from tests.support.bridge_apis import wait_until
from tests.support.command_line import here
from trio_extreme import ANY, NewEvent, SqliteCheckpoints, StreamMetadata, aio, blocking
from trio_extreme.browsing.views import Views
from trio_extreme.listeners.outbox import turns
from trio_extreme.listeners.service import outboxes

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(turns, "_RENEWAL_INTERVAL", 0.1)
    monkeypatch.setattr(outboxes, "_FAILING_TIME", 0)


@contextmanager
def running(server, handle=lambda _: None):
    with blocking.open_connection(server.admin_url) as conn:
        outbox = blocking.Outbox(conn, "email", handle)
        with blocking.run_listeners(outbox):
            yield outbox


def warnings_of(cli, options=""):
    result = cli(f"doctor --strict {options}")
    lines = [json.loads(line) for line in result.out.splitlines()]
    found = [line["says"].partition("; see")[0] for line in lines if line["step"] == "outboxes"]
    assert result.code == bool(found)
    return found


def until_shown(cli, **wanted):
    wait_until(lambda: cli("listeners").values(*wanted) == [tuple(wanted.values())])


def test_an_operator_finds_and_skips_an_event_that_always_fails(admin, server):
    def send(event):
        if event.stream == "order-1":
            raise KeyError("card 4111")
        sent.append(event.stream)

    sent = []
    with running(server, send):
        until_shown(admin, listener="email", state="idle", lag_seconds=0, is_stalled=False)
        assert warnings_of(admin) == []
        for stream in ("order-1", "order-2"):
            server.append(stream, NewEvent("Placed"))
        until_shown(admin, state="busy", stuck_on={"stream": "order-1", "number": 0}, last_error="KeyError")
        assert warnings_of(admin) == ["outbox 'email' is stuck on order-1/0"]
        assert "card" not in admin("meta get outbox-email").out
        admin("listeners skip email order-2/0 --yes").assert_fails(1, "is not at order-2/0; nothing was changed")
        admin("listeners skip emial order-1/0 --yes").assert_fails(1, "has no outbox 'emial'")
        admin("listeners skip email order-1/0").assert_fails(2, "add --yes")
        advice = admin("listeners").err.strip().rpartition(": trio-extreme ")[2]
        assert run_on_terminal(advice, typed="n\n").code == 1
        assert sent == []
        assert run_on_terminal(advice, typed="y\n").code == 0
        until_shown(admin, state="idle", is_stalled=False, last_error=None)
    assert sent == ["order-2"]


def test_a_handler_that_hangs_is_reported_and_cancelled_by_skip(admin, server, monkeypatch):
    async def send(event):
        if event.stream == "order-1":
            await asyncio.Event().wait()
        sent.append(event.stream)

    async def serve():
        async with asyncio.timeout(30), aio.open_connection(server.admin_url) as conn:
            outbox = aio.Outbox(conn, "email", send)
            async with aio.run_listeners(outbox):
                await conn.append("order-1", NewEvent("Placed"))
                await outbox.reached(await conn.append("order-2", NewEvent("Placed")))

    monkeypatch.setattr(outboxes, "FIRST_REMINDER", 1)
    sent = []
    with ThreadPoolExecutor(1) as threads:
        service = threads.submit(asyncio.run, serve())
        until_shown(admin, replica=here(), stuck_on={"stream": "order-1", "number": 0}, last_error=None)
        assert admin("listeners skip email order-1/0 --yes").json()["result"] == "skipped"
        service.result()
    assert sent == ["order-2"]


def test_an_outbox_that_no_replica_runs_is_reported_until_it_is_retired(admin, server, monkeypatch):
    with running(server):
        pass
    monkeypatch.setattr(outboxes, "FIRST_REMINDER", 0.01)
    time.sleep(0.02)  # Its record must be older than that.
    assert warnings_of(admin) == []
    server.append("order-1", NewEvent("Placed"))
    wait_until(lambda: warnings_of(admin) == ["outbox 'email' has waiting events, but no replica handles them"])
    monkeypatch.setattr(outboxes, "FIRST_REMINDER", 60)
    assert warnings_of(admin) == []
    assert warnings_of(admin, "--max-lag 0")[0].endswith("s behind (--max-lag)")
    (shown,) = server.call(lambda conn: Views(conn, None).outboxes({}))["outboxes"]
    assert (shown["listener"], shown["state"]) == ("email", "busy")
    server.call(lambda conn: conn.set_metadata("outbox-email", StreamMetadata()))
    assert warnings_of(admin) == ["outbox 'email' has lost its progress"]
    server.call(lambda conn: conn.delete_stream("outbox-email", expected=ANY))
    assert warnings_of(admin) == []
    assert "this server has no outbox" in admin("listeners").err


def test_with_a_database_the_outboxes_need_the_option_url(admin, server, tmp_path):
    with running(server), blocking.open_connection(server.admin_url) as conn:
        store = SqliteCheckpoints(path := tmp_path / "shop.db")
        listener = blocking.Listener(conn, "orders", lambda *_: None, checkpoints=store)
        with blocking.run_listeners(listener):
            listener.reached(conn.append("orders", NewEvent("Placed")))
            assert admin("listeners --sqlite", path).values("listener") == [("orders",)]
            both = admin("listeners --sqlite", path, "--url", server.admin_url)
            assert both.values("listener") == [("orders",), ("email",)]
    admin("listeners skip email order-1/0 --yes --sqlite", path).assert_fails(2, "and no database")


def test_the_overview_needs_a_database_or_a_server(cli, monkeypatch):
    monkeypatch.delenv("TRIO_EXTREME_URL")
    cli("listeners").assert_fails(2, "name the database", "or the server of the outboxes")
