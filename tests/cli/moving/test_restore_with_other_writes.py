"""A restore fails if a program writes to the server before it is complete, and only then."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest
import trio

from tests.cli.exporting import numbers
from tests.cli.shell import numbered, run
from tests.support.copying import EMITTED, log, read
from tests.support.moves import settle, url_of, use
from tests.support.projecting import query
from trio_extreme import (
    ALL,
    ANY,
    CopyStopped,
    FileCheckpoints,
    Filter,
    Listener,
    NewEvent,
    open_connection,
    run_listeners,
)
from trio_extreme.copying.writer import Writer

pytestmark = [pytest.mark.slow, pytest.mark.node_options(version="23.10")]

FAILURE = "before the restore was complete"


@pytest.fixture
def backup(server, tmp_path, monkeypatch):
    """A function that writes the backup. A restore writes it in several parts, with a checkpoint after each."""
    monkeypatch.setattr("trio_extreme.copying.reading.backup.LOG_PAGE", 4)
    monkeypatch.setattr("trio_extreme.copying.copier.LOG_PAGE", 0)
    monkeypatch.setattr("trio_extreme.copying.copier._CHECKPOINT_INTERVAL", 0)

    async def fill(conn):
        for stream in ("stock-a", "stock-b", "stock-c", "stock-cut", "stock-gone"):
            await conn.append(stream, numbered(4))
        await conn.update_metadata("stock-cut", truncate_before=3)
        await conn.delete_stream("stock-gone", expected=3)
        await conn.append("$audit", numbered(1))
        await conn.append("stock-z", numbered(8))

    def write():
        (tmp_path / "backup.jsonl").write_text(run("export $all --url", url_of(server)).out, "utf-8")
        return tmp_path / "backup.jsonl"

    server.call(fill)
    return write


@pytest.fixture(params=["gRPC", "TCP"])
def start_target(request, start_server):
    def start(**options):
        target = start_server(version="23.10", **options)
        return target, url_of(target, grpc=request.param == "gRPC")

    return start


@contextmanager
def meanwhile(url, act, *, after=None):
    """Let a program act when the restore has written the events of stream `after`, or before its first event."""
    pending = [act]

    async def write(self, part, write=Writer.write, **options):
        if after is not None:
            await write(self, part, **options)
        if pending and after in (None, *(event.stream for event in part)):
            async with open_connection(url) as conn:
                await pending.pop()(conn)
        if after is None:
            await write(self, part, **options)

    with patch.object(Writer, "write", write):
        yield
    assert not pending


def append_to(stream, metadata=b""):
    return lambda conn: conn.append(stream, NewEvent("Sold", b"{}", metadata))


WRITES = {
    "a new stream": ("stock-new", append_to("stock-new"), "stock-a"),
    "before the first event": ("stock-new", append_to("stock-new"), None),
    "a restored stream": ("stock-a", append_to("stock-a"), "stock-a"),
    "a program's system stream": ("$audit", append_to("$audit"), "$audit"),
    "the metadata of an emitted event": ("stock-a", append_to("stock-a", EMITTED), "stock-a"),
    "a soft delete": ("stock-a", lambda conn: conn.delete_stream("stock-a", expected=ANY), "stock-a"),
    "a hard delete": ("stock-a", lambda conn: conn.delete_stream("stock-a", expected=ANY, hard=True), "stock-a"),
}


@pytest.mark.parametrize("name", WRITES)
def test_a_write_fails_the_restore_and_its_repetition(backup, start_target, name):
    stream, act, after = WRITES[name]
    _, url = start_target()
    command = ("import --restore --url", url, backup())
    with meanwhile(url, act, after=after):
        run(*command).assert_fails(1, FAILURE, repr(stream), "empty server", "--merge")
    run(*command).assert_fails(1, repr(stream), "empty server")


def test_a_write_is_found_under_a_number_that_the_backup_hides(cli, server, start_target):
    server.append("stock-cut", *numbered(4))
    server.call(lambda conn: conn.update_metadata("stock-cut", truncate_before=3))
    exported = cli("export $all --url", url_of(server)).out
    _, url = start_target()
    with meanwhile(url, append_to("stock-cut")):
        cli("import --restore --url", url, stdin=exported).assert_fails(1, FAILURE, "'stock-cut'")


@pytest.mark.parametrize("has_written", [False, True])
def test_an_interrupted_restore_continues_unless_a_program_has_written(backup, start_target, has_written):
    async def interrupt(_):
        raise CopyStopped("interrupted", ALL)

    target, url = start_target()
    command = ("import --restore --url", url, backup())
    with meanwhile(url, interrupt, after="stock-c"):
        run(*command).assert_fails(1, "interrupted")
    if has_written:
        target.append("stock-new", *numbered(1))
    result = run(*command)
    assert (result.code, FAILURE in result.err) == (has_written, has_written)
    assert len(numbers(target, "stock-z")) == (0 if has_written else 8)


def handled(url, store):
    """Run a listener until it has caught up, and return the streams of its events."""
    streams = []

    async def note(event):
        streams.append(event.stream)

    async def main():
        async with open_connection(url) as conn:
            options = {"checkpoints": FileCheckpoints(store), "name": "sales", "filter": Filter.by_stream("stock-")}
            async with run_listeners(Listener(conn, ALL, note, **options)) as running:
                await running.settle()

    trio.run(main)
    return streams


def test_the_remedy_brings_the_event_to_the_listener_once(server, backup, start_target, tmp_path):
    store = tmp_path / "checkpoints.json"
    assert handled(url_of(server), store)
    file = backup()
    _, abandoned = start_target()
    with meanwhile(abandoned, append_to("stock-a"), after="stock-a"):
        run("import --restore --url", abandoned, file).assert_fails(1, FAILURE)
    _, url = start_target()
    assert run("import --restore --url", url, file).code == 0
    assert run("translate", file, url, "--file", store, "sales").code == 0
    assert run("import --url", url, stdin=run("export stock-a --from 4 --url", abandoned).out).code == 0
    assert handled(url, store) == ["stock-a"]


@pytest.mark.parametrize("has_failed", [False, True])
def test_merge_accepts_the_write_for_good(backup, start_target, has_failed):
    target, url = start_target()
    command = ("import --restore --url", url, backup())
    with meanwhile(url, append_to("stock-new"), after="stock-a"):
        assert run(*command, *["--merge"] * (not has_failed)).code == has_failed
    assert [run(*command, "--merge").code, run(*command).code] == [0, 0]
    assert [numbers(target, stream) for stream in ("stock-new", "stock-z")] == [[0], list(range(8))]


@pytest.mark.parametrize("options", [(), ("--renumber",)])
def test_the_server_and_its_operator_may_write(server, backup, start_target, options):
    async def operate(conn):
        await conn.update_metadata("stock-a", max_count=100)
        await append_to("$a-later-plugin")(conn)
        await conn.create_persistent("stock-a", "g")
        await conn.delete_persistent("stock-a", "g")

    for stream in ("order-1", "stock-y", "stock-x", "stock-w"):
        server.append(stream, *[NewEvent.json("Placed", {"n": 1}) for _ in range(4)])
    server.delete("stock-c", hard=True)
    target, url = start_target(projections=True)
    use(target, lambda _, admin: admin.create_projection("p", query(), emit=True))

    async def let_it_emit(conn):
        await operate(conn)
        await trio.to_thread.run_sync(settle, target)
        assert len(await read(conn, "invoices")) == 4

    with meanwhile(url, let_it_emit, after="stock-x"):
        result = run("import --restore --url", url, backup(), *options)
    assert result.code == 0, result.err


def test_after_programs_have_started_only_the_same_backup_is_accepted(server, backup, start_target):
    target, url = start_target()
    file = backup()
    assert run("import --restore --url", url, file).code == 0
    target.append("stock-new", *numbered(1))
    target.append("stock-a", *numbered(1))
    assert run("import --restore --url", url, file).json() == {"events": 0}
    server.append("stock-b", *numbered(1))
    before = target.call(log)
    run("import --restore --url", url, backup()).assert_fails(1, FAILURE, "'stock-a', 'stock-new'")
    assert target.call(log) == before


def test_an_empty_backup_can_be_restored_again(cli, server, start_target):
    target, url = start_target()
    empty = cli("export $all --url", url_of(server)).out
    assert cli("import --restore --url", url, stdin=empty).code == 0
    target.append("stock-new", *numbered(1))
    assert cli("import --restore --url", url, stdin=empty).code == 0
