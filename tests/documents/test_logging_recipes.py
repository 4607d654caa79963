"""The manual's recipes for `logging`: the filter for warning codes, and a handler that appends events."""

import logging
import os
import re
import subprocess
import sys
from unittest.mock import AsyncMock

import pytest

from tests.support.pages import ROOT, read_page
from trio_extreme import Listener, SqliteCheckpoints
from trio_extreme.model.warning_codes import with_code
from trio_extreme.testing.threaded import serve_event_store
from trio_extreme.wire.commands import Command


def example(page, word):
    (source,) = [block for block in re.findall(r"```python\n(.*?)```", read_page(page), re.DOTALL) if word in block]
    return source


def test_the_page_lists_exactly_the_codes_of_the_package():
    table = read_page("monitoring").partition("| Code |")[2].partition("\n\n")[0]
    sources = "".join(path.read_text("utf-8") for path in (ROOT / "trio_extreme").rglob("*.py"))
    assert set(re.findall(r"\n\| `(.+?)`", table)) == set(re.findall(r'extra=with_code\("(.+?)"\)', sources))


@pytest.mark.parametrize("version", ["26.1"])
async def test_the_filter_silences_only_its_code(conn, caplog, monkeypatch, tmp_path):
    async def logged_codes():
        caplog.clear()
        logging.getLogger("shop").warning("a record without a code")
        logging.getLogger("trio_extreme").warning("a record with another code", extra=with_code("shadowed-table"))
        store = SqliteCheckpoints(tmp_path / "shop.db")
        await Listener(conn, "people", AsyncMock(), checkpoints=store, start=5).rebuild(AsyncMock())
        return [getattr(record, "trio_extreme_code", None) for record in caplog.records]

    assert await logged_codes() == [None, "shadowed-table", "late-start"]
    for handler in logging.getLogger().handlers:
        monkeypatch.setattr(handler, "filters", [])
    exec(example("monitoring", "addFilter"), {})  # noqa: S102 - the manual's example
    assert await logged_codes() == [None, "shadowed-table"]


@pytest.mark.slow
@pytest.mark.parametrize("version", ["22.10", "26.1"])
def test_a_queued_handler_appends_while_the_library_logs_a_reconnect(version):
    with serve_event_store(version=version) as server:
        server.call(lambda node: node.faults.drop_reply(Command.WRITE_EVENTS, kill=True))
        url = server.connection_string if server.settings.grpc else f"eventstore://127.0.0.1:{server.settings.port}"
        environment = os.environ | {"TRIO_EXTREME_URL": url, "PYTHONPATH": str(ROOT)}
        # The library's record is either appended or still in the queue.
        program = example("blocking", "QueueHandler") + "while records.qsize(): print(records.get().getMessage())"
        command = [sys.executable, "-c", program]
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=True)
    assert ended.stdout.startswith("['the disk is full'")
    assert "connecting again" in ended.stdout
