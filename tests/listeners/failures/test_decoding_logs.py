"""The log does not blame a handler for an event that could not be decoded."""

import re
from dataclasses import dataclass
from unittest.mock import AsyncMock

import pytest
import trio

from trio_extreme import (
    DeadLetter,
    EventTypes,
    Handlers,
    Listener,
    NewEvent,
    Retry,
    Skip,
    SqliteCheckpoints,
    UnreadableEvent,
    run_listeners,
)
from trio_extreme.embedded import run_inline


@dataclass
class Paid:
    cents: int


@pytest.mark.parametrize("on_error", [DeadLetter(), Retry(1, then=Skip())], ids=["dead letter", "retry and skip"])
@pytest.mark.parametrize(
    ("event", "blamed"),
    [
        (NewEvent.json("Paid", {}), "decoding raised UnreadableEvent"),
        (NewEvent.json("PaidEuros", {}), "decoding raised KeyError"),
        (NewEvent.json("Paid", {"cents": 1}), "handler raised UnreadableEvent"),
    ],
    ids=["invalid", "upcast", "another event"],
)
async def test_the_log_names_the_step_that_failed(conn, tmp_path, caplog, *, on_error, event, blamed):
    types = EventTypes()
    types.add(Paid, older={"PaidEuros": lambda data: {"cents": data["euros"] * 100}})
    handlers = Handlers(types)
    handle = AsyncMock(side_effect=UnreadableEvent("other", 0, "Paid", "it has no cents"))
    handlers.on(Paid)(handle)
    store = SqliteCheckpoints(tmp_path / "bank.db", run_sync=run_inline)
    listener = Listener(conn, "payments", handlers, checkpoints=store, on_error=on_error)
    await conn.append("payments", event)
    async with run_listeners(listener):
        await trio.sleep(10)
    assert set(re.findall(r"whose (\w+ raised \w+)", caplog.text)) == {blamed}
    assert handle.called == blamed.startswith("handler")
