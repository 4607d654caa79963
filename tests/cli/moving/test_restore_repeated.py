"""A restore is abandoned or repeated."""

import json

import pytest
import trio

from tests.cli.exporting import numbers, wait_for_links
from tests.cli.shell import numbered
from tests.support.postgres import dsn, postgres
from tests.support.projecting import query
from trio_extreme import FileCheckpoints, NewEvent, PostgresCheckpoints, SqliteCheckpoints

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow


@pytest.fixture
def backup(tmp_path):
    return tmp_path / "backup.jsonl"


@pytest.fixture
def restore(admin, start_server, backup):
    """Return a function that restores the backup on one more server, and returns that and its gRPC address."""

    def restore(code=0, **options):
        new = start_server(version="26.1", **options)
        url = f"esdb://admin:changeit@127.0.0.1:{new.http_port}?tls=false"
        assert admin("import --restore --url", url, backup).code == code
        return new, url

    return restore


def in_log(admin, url, number):
    """Return the checkpoint of `$all` for an event of stream `orders`."""
    lines = admin("read $all --url", url).json_lines()
    return next(f"{one['position']}@$all" for one in lines if (one["stream"], one["number"]) == ("orders", number))


def store_text(store, text):
    async def main():
        async with store.hold("totals"):
            await store.store("totals", text)

    trio.run(main)


@pytest.mark.parametrize("kind", ["file", "sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def test_a_second_restore_translates_the_checkpoint_of_the_backup(admin, server, backup, restore, *, kind, request):
    where = request.getfixturevalue("dsn") if kind == "postgres" else backup.with_name("store")
    store = {"file": FileCheckpoints, "sqlite": SqliteCheckpoints, "postgres": PostgresCheckpoints}[kind]
    server.append("ticks", *[NewEvent("Tick", bytes(500)) for _ in range(9)])
    server.call(lambda conn: conn.update_metadata("ticks", max_count=1))
    server.append("orders", *numbered(40))
    store_text(store(where), in_log(admin, server.admin_url, 35))
    backup.write_text(admin("export $all").out, "utf-8")

    def translate(url):
        return admin("translate", backup, url, f"--{kind}", where, "totals")

    for _ in range(2):
        _, url = restore()
        assert translate(url).json()["checkpoint"] == in_log(admin, url, 35)
    # The listener goes on there. A backup of that server has its log, and the first backup does not.
    store_text(store(where), in_log(admin, url, 37))
    translate(restore()[1]).assert_fails(1, "checkpoint 'totals'", "has gone on since", "1 checkpoint not translated")
    backup.write_text(admin("export $all --url", url).out, "utf-8")
    _, url = restore()
    assert translate(url).json()["checkpoint"] == in_log(admin, url, 37)


def test_a_listener_that_was_ahead_and_is_rebuilt_is_not_taken_for_the_backups(admin, server, backup, restore):
    server.append("orders", *numbered(20))
    backup.write_text(admin("export $all").out, "utf-8")
    server.append("orders", *numbered(1))
    file = backup.with_name("store.json")
    file.write_text(json.dumps({"totals": in_log(admin, server.admin_url, 20)}))
    _, url = restore()
    command = ("translate", backup, url, "--file", file, "totals")
    admin(*command).assert_fails(1, "newer than the backup")
    store_text(FileCheckpoints(file), rebuilt := in_log(admin, url, 3))
    admin(*command).assert_fails(1, "checkpoint 'totals'", "if on the target, it needs no translation")
    assert json.loads(file.read_text())["totals"] == rebuilt


@pytest.mark.parametrize("server_options", [{"projections": True}])
def test_every_run_names_lost_input_and_a_listener_of_an_emitted_stream(admin, server, backup, restore):
    assert admin("projection create revenue - --emit", stdin=query()).code == 0
    for stream in ("order-1", "order-2"):
        server.append(stream, NewEvent.json("Placed", {"n": 1}))
    wait_for_links(server, "invoices", 2)
    server.delete("order-1", hard=False)
    backup.write_text(admin("export $all").out, "utf-8")
    new, url = restore(code=1, projections=True)
    again = admin("import --restore --url", url, backup)
    assert "projection 'revenue' reads stream 'order-1'" in again.err
    assert "keep its streams with --emitted" in again.err
    assert "--check" not in again.err

    file = backup.with_name("store.json")
    file.write_text(json.dumps({"sender": "1@invoices", "ahead": "5@order-2", "totals": "0@order-2"}))
    command = ("translate", backup, url, "--file", file, "sender", "ahead", "totals")
    result = admin(*command)
    assert [line["given"] for line in result.json_lines(1)] == ["totals"]
    for words in ("checkpoint 'sender'", "checkpoint 'ahead'", "2 checkpoints not translated", "--partial"):
        assert words in result.err

    assert admin("import --restore --emitted --url", url, backup).code == 0
    assert numbers(new, "invoices") == [0, 1]
    assert [line["given"] for line in admin(*command, "--partial").json_lines()] == ["sender", "ahead", "totals"]


@pytest.mark.parametrize("max_count", [None, 2])
def test_a_newer_backup_is_rejected_only_if_placeholders_have_the_numbers_of_its_events(
    admin, server, backup, restore, max_count
):
    server.append("first", *numbered(1))
    server.append("orders", *numbered(6))
    server.call(lambda conn: conn.update_metadata("orders", max_count=2))
    backup.write_text(admin("export $all").out, "utf-8")
    new, url = restore()
    server.call(lambda conn: conn.update_metadata("orders", max_count=max_count))
    server.append("orders", *numbered(1))
    backup.write_text(admin("export $all").out, "utf-8")
    result = admin("import --restore --url", url, backup)
    if max_count is None:
        result.assert_fails(1, "placeholder in place of event 3 of stream 'orders'", "restore to an empty server")
        assert numbers(new, "orders") == [4, 5]
    else:
        assert result.code == 0
        assert numbers(new, "orders") == [5, 6]
