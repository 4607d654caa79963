"""The library logs every change of a connection or subscription, and neither payloads nor passwords."""

import logging
import re

import pytest

from tests.support.following import take
from tests.support.helpers import new_events
from trio_extreme import (
    ANY,
    CaughtUp,
    ConnectFailed,
    Credentials,
    NewEvent,
    NotAuthenticated,
    StreamDeleted,
    open_connection,
)
from trio_extreme.embedded import User, open_node

SECRET, PAYLOAD = "s3cret-word", "p4yload-word"


@pytest.fixture
def logged(caplog):
    """A function that returns the levels and messages of a logger since its last call."""

    def take_records(logger):
        records = [record for record in caplog.records if record.name == f"trio_extreme.{logger}"]
        caplog.clear()
        return [(record.levelname, record.getMessage()) for record in records]

    caplog.set_level(logging.INFO, "trio_extreme")
    return take_records


async def test_changes_of_a_connection_are_logged(event_store, logged, autojump_clock):
    address = event_store.settings.address
    async with open_connection(event_store.settings, connect=event_store.connect) as conn:
        assert logged("connection") == [("INFO", f"connected to {address}")]
        event_store.faults.restart(down=1)
        await conn.append("people", NewEvent("PersonCreated"))
        (_, lost), *attempts, back = logged("connection")
        assert re.fullmatch(
            rf"the connection is lost: .+ \({re.escape(address)}\); connecting again in \d.\d\d s", lost
        )
        assert attempts
        assert all(level == "WARNING" and re.match(r"attempt \d to connect", text) for level, text in attempts)
        assert back == ("INFO", f"connected to {address}")
    assert logged("connection") == [("INFO", "no connection any more: the connection's block was left")]


async def test_changes_of_a_catch_up_subscription_are_logged(event_store, logged, autojump_clock):
    settings = event_store.settings.replace(buffer_events=2)
    async with open_connection(settings, connect=event_store.connect) as conn, conn.subscribe("people") as events:
        await conn.append("people", new_events(1))
        items = events.with_notices()
        while not isinstance(await anext(items), CaughtUp):
            pass
        assert logged("subscriptions") == [("INFO", "the subscription to stream 'people' has caught up")]
        await conn.append("people", new_events(20))
        await take(events, 20)
        for _ in range(2):
            await conn.append("people", new_events(1))
            await take(events, 1)
        assert logged("subscriptions") == [
            ("INFO", "the consumer of stream 'people' fell behind: going on from the store"),
            ("INFO", "the subscription to stream 'people' has caught up"),
        ]
        await conn.delete_stream("people", expected=ANY, hard=True)
        for _ in range(2):
            with pytest.raises(StreamDeleted):
                await anext(events)
        ((level, text),) = logged("subscriptions")
        assert (level, text[:44]) == ("INFO", "the subscription to stream 'people' ended: s")


async def test_changes_of_a_live_subscription_are_logged(event_store, logged, autojump_clock):
    settings = event_store.settings.replace(buffer_events=2)
    async with open_connection(settings, connect=event_store.connect) as conn:
        async with conn.subscribe_live("people") as events:
            event_store.faults.kill_connections()
            await conn.append("people", new_events(1))
            await take(events, 1)
            assert logged("subscriptions") == []
            await conn.append("people", new_events(20))
            await conn.update_metadata("people", max_count=1)
            await take(events, 1)
            assert logged("subscriptions") == [
                ("WARNING", "the subscription to stream 'people' has a gap: events may be missing, and cannot be read")
            ]
        async with conn.subscribe_live("people"):
            pass
        assert logged("subscriptions") == []


async def test_no_secret_and_no_payload_is_logged(caplog, autojump_clock):
    caplog.set_level(logging.DEBUG)
    async with open_node(port=None, users={"jane": User(SECRET)}) as node:
        settings = node.settings.replace(username="jane", password=SECRET, max_attempts=2)
        with pytest.raises(NotAuthenticated):
            async with open_connection(settings.replace(username="john"), connect=node.connect):
                pass
        async with open_connection(settings, connect=node.connect) as conn, conn.subscribe("people") as events:
            wrong = Credentials("john", SECRET)
            await conn.append("people", NewEvent("PersonCreated", PAYLOAD.encode(), PAYLOAD.encode()))
            await anext(events)
            with pytest.raises(NotAuthenticated):
                await conn.append("people", NewEvent("PersonCreated", PAYLOAD.encode()), credentials=wrong)
            node.faults.kill_connections()
            await conn.ping()
            node.faults.refuse()
            node.faults.kill_connections()
            with pytest.raises(ConnectFailed):
                await anext(events)
    assert len(caplog.records) >= 7
    assert SECRET not in caplog.text
    assert PAYLOAD not in caplog.text
