"""The tutorial's replicas, deploy and restore, with its own programs and commands, on Trio and on asyncio."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.example_processes import TIMEOUT, running
from tests.support.example_shop import save
from tests.support.pages import ROOT, read_page
from tests.support.postgres import dsn, free_port, postgres, query
from tests.support.restored_shop import block_with as restore_block_with

__all__ = ["dsn", "postgres"]

pytestmark = [pytest.mark.slow, pytest.mark.postgres]

PAGE = read_page("tutorial")
ON_ASYNCIO = read_page("asyncio").partition("## Port the tutorial to asyncio")[2]


def block_with(text, page=PAGE):
    (block,) = [each for each in re.findall(r"^```\w+\n(.*?)^```$", page, re.DOTALL | re.MULTILINE) if text in each]
    return block


def replaced(source, old, new):
    assert source.count(old) == 1, old
    return source.replace(old, new)


def for_asyncio(source):
    """Make the changes that the guide to asyncio lists for the tutorial."""
    (sentence,) = re.findall(r"- Import (`open_connection`.+?) from\s+`trio_extreme.aio`", ON_ASYNCIO, re.DOTALL)
    names = ", ".join(re.findall(r"`(\w+)`", sentence))
    # The later import replaces the names of the earlier one.
    source = re.sub(
        r"from trio_extreme import (\([^)]+\)|.+)\n", rf"\g<0>from trio_extreme.aio import {names}\n", source
    )
    source = re.sub(r"async def wait_for_signal.+\n(.+\n)+", block_with("add_signal_handler", ON_ASYNCIO), source)
    return source.replace("import trio\n", "import asyncio\n").replace("trio.run(main)", "asyncio.run(main())")


class Reader:
    """Someone who follows the tutorial in a folder, with a free port in place of 2113."""

    def __init__(self, stack, folder, dsn, adapt):
        self._stack, self._folder, self._dsn, self._adapt = stack, folder, dsn, adapt
        self._port = free_port()
        # An edit can leave the time of a file unchanged, so that Python would use its old bytecode.
        self._variables = {"DATABASE_URL": dsn, "PYTHONDONTWRITEBYTECODE": "1", "PYTHONUNBUFFERED": "1"}
        self._programs = {
            "shop.py": block_with("def sell_one"),
            "report.py": block_with("def sales_report(conn, path)"),
            "replica.py": block_with("standby=True"),
            "mailer.py": block_with("Outbox(conn"),
            "give_back.py": block_with("[Returned(1)]"),
        }
        self._save()

    def _save(self):
        save(self._folder, {name: self._adapt(self._with_port(text)) for name, text in self._programs.items()})

    def _with_port(self, text):
        return text.replace(":2113", f":{self._port}")

    def add_returns(self):
        shop = replaced(self._programs["shop.py"], "StockEvent = Delivered | Sold\n", block_with("class Returned"))
        replica = replaced(self._programs["replica.py"], "import SERVER,", "import SERVER, Returned,")
        replica = replaced(replica, "def reports", block_with("def count_return") + "def reports")
        self._programs |= {"shop.py": shop, "replica.py": replica}
        self._save()

    def use_a_version(self):
        (argument,) = re.findall(r"`(version=ReadModelVersion.+?)`", PAGE)
        replica = replaced(self._programs["replica.py"], "setup=SETUP", f"setup=SETUP, {argument}")
        self._programs["replica.py"] = replaced(replica, "    ALL,\n", "    ALL,\n    ReadModelVersion,\n")
        self._save()

    def start(self, *arguments):
        return self._stack.enter_context(running(self._folder, self._variables, *arguments))

    def run(self, name):
        program = self.start(name)
        return program.process.wait(TIMEOUT), program.log

    def start_node(self, file="shop.db"):
        _, *words = block_with("trio-extreme serve").replace("shop.db", file).split()
        node = self.start("trio_extreme", *words, "--http-port", str(self._port))
        node.until(lambda: str(self._port) in node.log)
        return node

    def start_standby(self):
        replica = self.start("replica")
        replica.until(lambda: "waits while another replica works" in replica.log)
        return replica

    def run_commands(self, commands):
        """Run shell commands, and return the exit code."""
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        environment = os.environ | {"PATH": path, "PYTHONPATH": str(ROOT), "DATABASE_URL": self._dsn}
        words = ["/bin/sh", "-ec", self._with_port(commands)]
        return subprocess.run(words, cwd=self._folder, env=environment, timeout=TIMEOUT, check=False).returncode

    def follow_restore(self, pattern, more=""):
        """Run a command of the page on restores, for the tutorial's server and listener."""
        (server,) = re.findall(r'SERVER = (".+")', PAGE)
        line = re.sub(r"esdb://\S+", server, restore_block_with(pattern).strip())
        return self.run_commands(re.sub("totals( mailer)?", "reports", line) + more)

    def wait_for_sales(self, replica, count, table="sales"):
        replica.until(lambda: query(self._dsn, "SELECT to_regclass(%s)", [table]) != [(None,)])
        replica.until(lambda: query(self._dsn, f"TABLE {table}") == [("tea", count)])


@pytest.fixture(params=[str, for_asyncio], ids=["trio", "asyncio"])
def reader(request, tmp_path, dsn):
    with ExitStack() as stack:
        yield Reader(stack, tmp_path, dsn, request.param)


def test_two_mailers_send_one_receipt_for_each_new_sale(reader):
    def start_mailer():
        mailer = reader.start("mailer")
        mailer.until(lambda: "ready" in mailer.log)
        return mailer

    def receipts():
        return re.findall(r"receipt \S+", "".join(mailer.log for mailer in mailers))

    reader.start_node()
    assert reader.run("shop")[0] == 0
    mailers = [start_mailer(), start_mailer()]
    assert reader.run("shop")[0] == 0
    mailers[0].until(receipts)
    assert reader.run("shop")[0] == 0
    mailers[0].until(lambda: len(set(receipts())) == 2)
    assert len(receipts()) == 2


def test_two_replicas_go_through_restarts_a_deploy_and_a_restore(reader, postgres, dsn):
    node = reader.start_node()
    assert reader.run("shop") == (0, block_with("0 Delivered"))
    report = reader.start("report")
    report.until(lambda: report.log == block_with("sold tea 1"))
    report.terminate()
    active = reader.start("replica")
    reader.wait_for_sales(active, 1)
    standby = reader.start_standby()

    active.process.kill()
    node.terminate()
    postgres.stop()
    postgres.start()
    node = reader.start_node()
    assert reader.run("shop")[0] == 0
    reader.wait_for_sales(standby, 2)
    assert query(dsn, "TABLE deliveries") == [("stock-tea", 10)] * 2

    # The event is written too early, while the active replica still has the old code.
    reader.add_returns()
    old, new = standby, reader.start_standby()
    assert reader.run("give_back") == (0, "")
    assert (old.process.wait(TIMEOUT), "UnknownEventType" in old.log) == (1, True)
    reader.wait_for_sales(new, 1)

    assert reader.follow_restore("trio-extreme export") == 0
    assert reader.run("shop")[0] == 0
    reader.wait_for_sales(new, 2)
    assert new.terminate() == 0
    node.terminate()
    reader.start_node("restored.db")
    code, log = reader.run("replica")
    assert (code, "restore.md" in log) == (1, True), log

    assert reader.follow_restore("import --restore") == 0
    assert reader.follow_restore("translate.* totals") == 1
    # The replica that was killed counts as running for 30 seconds, which a reader has spent by now.
    query(dsn, "UPDATE trio_extreme_replicas SET updated = updated - 30")
    query(dsn, "TRUNCATE sales, deliveries")
    assert reader.follow_restore("remove totals", " --yes") == 0
    reader.wait_for_sales(reader.start("replica"), 1)

    reader.use_a_version()
    reader.wait_for_sales(reader.start("replica"), 1, "reports_v20270104_0930.sales")
