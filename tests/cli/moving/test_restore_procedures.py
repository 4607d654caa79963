"""Follows each procedure of docs/operations/restore.md with the page's own commands, and checks the data."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from tests.cli.shell import run, run_on_terminal
from tests.support.moves import url_of
from tests.support.pages import ROOT, read_page
from tests.support.postgres import dsn, find_programs, postgres
from tests.support.restored_shop import (
    TRANSLATE,
    back_up,
    block_with,
    database,
    only,
    protocol,
    restore,
    shop,
    time_ago,
)
from tests.support.systems import needs_sh
from trio_extreme import ALL, CheckpointError, DeadLetter, FileCheckpoints, NewEvent, ReadModelVersion

__all__ = ["database", "dsn", "postgres", "protocol", "shop"]

pytestmark = pytest.mark.slow


def start_over(shop):
    shop.model.query("DELETE FROM seen")
    assert shop.run("remove totals", "--yes").code == 0


def assert_stopped(shop, *names, **options):
    for name in names:
        with pytest.raises(CheckpointError, match=r"follow docs/operations/restore\.md$") as caught:
            shop.work(name, **options)
        assert len(str(caught.value).split()) < 40


def lines_of(result):
    """Return the lines that stay on the terminal, which erases the progress bar."""
    shown = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", result.out)
    return [line.strip() for line in shown.splitlines() if line.strip() and not line.startswith("reading")]


def table_of(result):
    """Return the cells of each row below the heading."""
    lines = result.out.partition("WHAT TO DO")[2].partition("Error:")[0].strip().splitlines()
    return [re.split(r" {2,}", line.strip()) for line in lines]


# --- a backup


@pytest.mark.parametrize("stream", [ALL, "$ce-order"])
def test_a_backup_is_restored(shop, database, stream):
    shop.stream = stream
    shop.options = {"partitions": 4} if database == "postgres" else {}
    shop.order(1, 2)
    back_up(shop)
    shop.order(98, 99)
    shop.work()
    restore(shop)
    assert_stopped(shop, "totals", "mailer")

    result = run_on_terminal("", *shop.words_of(TRANSLATE))
    lines = lines_of(result)
    assert (result.code, lines[:3], len(lines)) == (1, block_with("WHAT TO DO", "text").splitlines(), 5)
    start_over(shop)
    result = run_on_terminal("", *shop.words_of("--partial"))
    assert (result.code, len(lines_of(result))) == (0, 2)
    assert table_of(result) == [["mailer", "set back to the end of the backup", "start it"]]

    shop.order(3, 4, 5)
    shop.work()
    assert (shop.model.rows(), sorted(shop.sent)) == ([1, 2, 3, 4, 5], [1, 2, 3, 4, 5, 98, 99])


@only(database="sqlite")
def test_listeners_that_are_behind_the_backup_only_need_to_be_translated(shop):
    shop.order(1)
    shop.work()
    shop.order(2)
    back_up(shop)
    restore(shop)
    for _ in range(2):
        result = run_on_terminal("", *shop.words_of(TRANSLATE))
        assert result.code == 0
        assert table_of(result) == [["totals", "translated", "start it"], ["mailer", "translated", "start it"]]
    shop.order(3)
    shop.work()
    assert shop.model.rows() == shop.sent == [1, 2, 3]


@only(database="sqlite", protocol="grpc")
def test_the_table_has_a_remedy_for_each_rejection(shop):
    shop.options = {"on_error": DeadLetter()}
    shop.bad = {1}
    shop.order(1, 2)
    shop.work()
    shop.model.query("INSERT INTO trio_extreme_checkpoints VALUES ('damaged', 'nonsense')")
    back_up(shop)
    restore(shop)
    result = run_on_terminal("", *shop.words_of(TRANSLATE), "damaged", "total")
    assert (result.code, "'nonsense' is not a checkpoint" in result.out) == (1, True)
    assert [row[:2] for row in table_of(result)] == [
        ["totals", "has dead letters"],
        ["mailer", "has dead letters"],
        ["damaged", "not translated"],
        ["total", "has no checkpoint"],
    ]
    shop.model.query("DELETE FROM trio_extreme_checkpoints WHERE name = 'damaged'")
    start_over(shop)
    assert run("listeners discard mailer --all --yes", *shop.store_option).code == 0
    assert run("", *[word for word in shop.words_of(TRANSLATE) if word != "totals"]).code == 0
    shop.bad = set()
    shop.order(3)
    shop.work()
    assert (shop.model.rows(), shop.sent) == ([1, 2, 3], [2, 3])


@only(database="postgres")
def test_a_version_that_is_ahead_is_dropped_and_built_again(shop):
    def build():
        shop.work("totals", checkpoints=shop.model.store(version=ReadModelVersion("reports", "20270104_0930")))

    shop.order(1)
    back_up(shop)
    shop.work("mailer")
    shop.order(99)
    build()
    restore(shop)
    (option,) = re.findall(r"such as `(--versions \w+)`", read_page("restore"))
    assert table_of(run_on_terminal("", *shop.words_of(TRANSLATE)))[1][:2] == ["totals", "is only in versions"]
    assert table_of(run_on_terminal("", *shop.words_of(TRANSLATE), *option.split())) == [
        ["mailer", "translated", "start it"],
        ["totals in reports_v20270104_0930", "ahead of the backup", "drop the version"],
    ]
    assert shop.run("versions .* drop", "--yes").code == 0
    shop.order(2)
    build()
    shop.work("mailer")
    assert shop.model.query("TABLE reports_v20270104_0930.seen ORDER BY 1") == [(1,), (2,)]
    assert shop.sent == [1, 2]


@only(database="sqlite")
def test_a_listener_whose_links_were_all_hidden_is_rewound_to_the_current_time(shop):
    shop.stream = "$ce-order"
    shop.order(0, 0)
    shop.server.delete("order-0", hard=True)
    shop.order(1, 2)
    shop.work("mailer")
    shop.server.call(lambda conn: conn.update_metadata("$ce-order", truncate_before=5))
    back_up(shop)
    restore(shop)
    assert table_of(run_on_terminal("", *shop.words_of(TRANSLATE)))[1][:2] == ["mailer", "ahead of the backup"]
    now = time_ago(0, "%Y-%m-%dT%H:%M:%S.%f")
    assert run("listeners rewind mailer --yes", now, "--url", shop.url, *shop.store_option).code == 0
    shop.order(3)
    shop.work("mailer")
    assert shop.sent == [1, 2, 3]


def run_in_shell(pattern, server):
    """Run a command of export-and-import.md, and return the streams of orders that the server then shows."""

    async def shown(conn):
        return [stream for stream in ("order-1", "order-2") if await conn.last_number(stream) is not None]

    line = re.sub(r" --url \S+", "", block_with(pattern, page="export-and-import"))
    line = line.replace("trio-extreme", shlex.join([sys.executable, "-m", "trio_extreme"]))
    environment = os.environ | {"TRIO_EXTREME_URL": url_of(server), "PYTHONPATH": str(ROOT)}
    subprocess.run([shutil.which("sh"), "-c", line], env=environment, check=True)
    return server.call(shown)


@needs_sh
@only(database="sqlite", protocol="grpc")
def test_a_mirror_follows_a_deletion_and_an_import_of_the_events_does_not(shop, start_server):
    mirror, other = (start_server(version="26.1", projections=True) for _ in range(2))
    shop.order(1)
    back_up(shop)
    assert run_in_shell("--merge", mirror) == run_in_shell("grep", other) == ["order-1"]
    shop.order(2)
    shop.server.delete("order-1", hard=False)
    back_up(shop)
    assert (run_in_shell("--merge", mirror), run_in_shell("grep", other)) == (["order-2"], ["order-1", "order-2"])


# --- the server's files


@pytest.mark.parametrize("stream", [ALL, "$ce-order", "order-1"])
def test_the_files_of_a_server_are_restored(shop, database, stream):
    shop.stream = stream
    shop.options = {"partitions": 4} if database == "postgres" else {}
    shop.lose_orders([1, 2])
    # The programs are already writing, and the log grows past the checkpoints.
    shop.order(3, 4, 5)
    assert_stopped(shop, "totals", "mailer")
    start_over(shop)
    assert shop.run("rewind", "--yes").json() == {"listener": "mailer", "result": "rewound", "entries": 0}
    shop.work()
    assert (shop.model.rows(), sorted(shop.sent)) == ([1, 2, 3, 4, 5], [1, 2, 3, 4, 5, 98, 99])


@only(database="sqlite")
@pytest.mark.parametrize("stream", [ALL, "$ce-order", "order-1"])
@pytest.mark.parametrize(("kept", "new"), [([1, 2], []), ([], []), ([], [3, 4, 5])], ids=["idle", "missing", "new"])
def test_a_mailer_with_a_file_is_rewound(shop, stream, kept, new):
    shop.stream = stream
    shop.options = {"checkpoints": FileCheckpoints("mail.json")}
    shop.store_option = "--file", "mail.json"
    shop.server.append("other", NewEvent("Noted"))
    shop.lose_orders(kept, "mailer")
    shop.order(*new)
    assert shop.run("rewind", "--yes").json()["result"] == "rewound"
    shop.order(6)
    shop.work("mailer")
    assert shop.sent == [*kept, 98, 99, *new, 6]


@only(database="sqlite")
def test_the_checkpoint_of_any_other_store_is_printed(shop):
    shop.lose_orders([1], "mailer")
    shop.order(2, 3, 4)
    ((_, stored),) = shop.checkpoints()
    shop.store_option = ()
    result = run("", *[stored if word == "mailer" else word for word in shop.words_of("rewind")]).json()
    assert (result["given"], result["checkpoint"][-9:]) == (stored, stored[-9:])
    shop.model.query(f"UPDATE trio_extreme_checkpoints SET checkpoint = '{result['checkpoint']}'")  # noqa: S608 - ours
    shop.work("mailer")
    assert shop.sent == [1, 98, 99, 2, 3, 4]


# --- deleted data, and the database


@only(database="sqlite")
def test_every_listener_starts_over_on_an_emptied_server(shop):
    shop.order(98, 99)
    shop.work()
    shop.lose_server()
    shop.order(1, 2, 3)
    assert_stopped(shop, "totals", "mailer")
    start_over(shop)
    assert run("", *[word.replace("totals", "mailer") for word in shop.words_of("remove")], "--yes").code == 0
    shop.work()
    assert (shop.model.rows(), shop.sent) == ([1, 2, 3], [98, 99, 1, 2, 3])


@only(database="postgres")
def test_a_dump_from_before_the_restore_of_a_backup_is_restored(shop, dsn):
    def run_tool(program, *options):
        subprocess.run([find_programs() / program, "-d", dsn, *options], check=True)

    shop.order(1)
    shop.work()
    run_tool("pg_dump", "-Fc", "-f", "dump")
    shop.order(2)
    back_up(shop)
    restore(shop)
    assert shop.run(TRANSLATE).code == 0
    shop.order(3)
    shop.work()
    run_tool("pg_restore", "--clean", "dump")
    assert shop.run(TRANSLATE).code == 0
    shop.work()
    assert (shop.model.rows(), shop.sent) == ([1, 2, 3], [1, 2, 3, 2, 3])
