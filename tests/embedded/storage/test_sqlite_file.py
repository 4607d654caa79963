"""Which files a node opens, and how it refuses the others."""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import trio

from tests.embedded.raw_client import append, connect_raw, new_event, new_events, read_log, read_stream
from tests.embedded.storage.persisting import open_file
from tests.support.systems import WINDOWS, needs_movable_files, needs_symlinks
from trio_extreme.embedded import StorageError, open_node, run_inline
from trio_extreme.wire.commands import Command

EPOCH = 168
MALFORMED = (
    r"is damaged \(.*malformed\): delete node.db-wal and node.db-shm if they exist and put a backup in its place"
)
KILLED_WHILE_WRITING = """
import os, sys
from pathlib import Path
from tests.embedded.storage.persisting import flush, open_file
with open_file(Path(sys.argv[1])) as store:
    store.begin_epoch()
    flush(store.storage)
    os.kill(os.getpid(), 9)
"""


@pytest.fixture
def path(path):
    """The closed file of a node with two epochs."""
    with open_file(path) as store:
        store.begin_epoch()
    return path


def log_size(path, version="4.1.1"):
    """Open or create a file, and return the end of its log."""
    with open_file(path, version) as store:
        return store.log.end


def contents(folder):
    """The names, bytes and times of its files, except those that are locked while a node runs."""
    files = [file for file in folder.iterdir() if file.is_file() and file.suffix != ".lock"]
    return {file.name: (file.read_bytes(), file.stat().st_mtime_ns) for file in files}


def check_refused(path, match):
    """It is refused with one sentence that begins with its name, and nothing is written."""
    before = contents(path.parent)
    with pytest.raises(StorageError, match=match) as caught:
        log_size(path)
    assert str(caught.value).startswith(str(path))
    assert "\n" not in str(caught.value)
    assert caught.value.path == str(path)
    assert contents(path.parent) == before


def change(path, *statements):
    with closing(sqlite3.connect(path)) as db:
        for statement in statements:
            db.execute(statement)
        db.commit()


def kill_while_writing(path):
    command = [sys.executable, "-c", KILLED_WHILE_WRITING, str(path)]
    assert subprocess.run(command, check=False, cwd=Path(__file__).parents[3]).returncode == (9 if WINDOWS else -9)
    assert contents(path.parent).keys() >= {"node.db", "node.db-shm", "node.db-wal"}


def test_a_new_file_is_created_and_opened_again(tmp_path):
    path = tmp_path / "node.db"
    # An empty file, and an unfinished one that a crash left, are as good as none.
    path.touch()
    (tmp_path / "node.db.new").write_bytes(b"half of it")
    for _ in range(2):
        assert log_size(path) == EPOCH
        assert sorted(contents(tmp_path)) == ["node.db"]


def test_a_file_has_format_1_and_is_written_with_full_sync(path):
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("PRAGMA application_id").fetchone() == (0x54724578,)
        assert db.execute("PRAGMA user_version").fetchone() == (1,)
        assert db.execute("SELECT version, end FROM log").fetchall() == [("4.1.1", 2 * EPOCH)]
    with open_file(path) as store:
        db = store.storage._writer._db
        pragmas = ("journal_mode", "synchronous", "fullfsync")
        assert [db.execute(f"PRAGMA {name}").fetchone()[0] for name in pragmas] == ["wal", 2, 1]


@pytest.mark.slow
def test_the_file_of_a_killed_process_is_recovered(path):
    kill_while_writing(path)
    assert log_size(path) == 3 * EPOCH
    assert sorted(contents(path.parent)) == ["node.db"]


def test_a_backup_with_tables_of_other_programs_is_opened(path):
    change(path, "CREATE TABLE mine (x)", "ANALYZE", f"VACUUM INTO '{path}.copy'")
    assert log_size(path.with_name("node.db.copy")) == 2 * EPOCH


@pytest.mark.parametrize(("written", "opened"), [("4.1.1", "5.0"), ("23.10", "4.1.1"), ("3.9.4", "3.9.4")])
def test_a_version_continues_the_log_of_another(tmp_path, written, opened):
    with open_file(tmp_path / "node.db", written) as store:
        store.begin_epoch()
    assert log_size(tmp_path / "node.db", opened) == 2 * EPOCH


async def test_a_path_may_be_a_string_or_relative(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for count, path in enumerate(["node.db", tmp_path / "node.db", "./node.db"]):
        async with open_node(port=None, path=path) as node:
            raw = await connect_raw(node)
            reply = await raw.ask(Command.WRITE_EVENTS, append("people", new_events(1), count - 1))
            assert reply.message.first_event_number == count


def test_a_file_that_another_node_uses_is_refused(path):
    with open_file(path):
        check_refused(path, f"is in use by another node, process {os.getpid()}: stop that node, or name another file")
    log_size(path)


@needs_symlinks
def test_a_link_to_a_file_that_another_node_uses_is_refused(path):
    (path.parent / "link.db").symlink_to(path)
    with open_file(path), pytest.raises(StorageError, match="in use by another node"):
        log_size(path.parent / "link.db")


def test_a_file_with_two_names_is_refused(path):
    other = path.with_name("other.db")
    os.link(path, other)
    check_refused(other, r"has 2 names \(hard links\), and a node's file must have one: open a copy of it")


@pytest.mark.parametrize("size", [1, 99, 5000])
def test_a_file_that_is_no_database_is_refused(path, size):
    path.write_bytes(b"x" * size)
    check_refused(path, "is not the file of a node, or its beginning is damaged")


def test_a_truncated_file_is_refused(path):
    size = path.stat().st_size
    os.truncate(path, size - 4096)
    check_refused(path, rf"is damaged \(it has {size - 4096:,} bytes instead of {size:,}\): delete .* put a backup in")


@pytest.mark.parametrize(
    ("statement", "why"),
    [
        ("PRAGMA user_version = 2", "has format 2, and this release knows 1: open it with the release that wrote it"),
        ("PRAGMA application_id = 1", "is the database of another program: name another file"),
        ("DROP INDEX events_by_place", "its events_by_place is missing"),
        ("ALTER TABLE events ADD COLUMN more", "its events is missing or has other columns"),
        ("DELETE FROM log", "its log table is empty"),
        ("UPDATE log SET version = '99.0'", "was written as Event Store 99.0"),
    ],
)
def test_a_file_with_other_contents_is_refused(path, statement, why):
    change(path, statement)
    check_refused(path, why)


def test_damaged_tables_are_refused(path):
    with path.open("r+b") as file:
        file.seek(100)
        file.write(b"\xff" * 3000)
    check_refused(path, "is damaged")


@pytest.mark.parametrize(("written", "opened"), [("3.9.4", "4.1.1"), ("4.1.1", "3.9.4")])
def test_the_log_of_a_server_that_marks_deleted_streams_differently_is_refused(tmp_path, written, opened):
    log_size(tmp_path / "node.db", written)
    match = f"was written as Event Store {written}: open it as that version, not as {opened}"
    with pytest.raises(StorageError, match=match):
        log_size(tmp_path / "node.db", opened)


def test_a_file_that_cannot_be_written_to_is_refused(path, monkeypatch):
    # Root may write to any file, so the permissions alone would not do.
    def open_read_only(self, mode):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "open", open_read_only)
    with pytest.raises(StorageError, match=r"cannot be written to \(Permission denied\): check its permissions"):
        log_size(path)


def test_a_folder_or_a_path_in_a_missing_folder_is_refused(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "folder").mkdir()
    check_refused(tmp_path / "folder", "cannot be written to")
    for path in (tmp_path / "none" / "node.db", tmp_path / "file" / "node.db"):
        with pytest.raises(StorageError, match=f"{re.escape(str(path))} cannot be locked .*: name a file in a folder"):
            log_size(path)


@pytest.mark.skipif(WINDOWS, reason="it fails the sync of a folder, which Windows does not have")
def test_a_full_disk_during_creation_is_reported(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("trio_extreme.embedded.storage.sqlite_file.os.fsync", fail)
    with pytest.raises(StorageError, match=r"cannot be created .*No space left"):
        log_size(tmp_path / "node.db")


@needs_symlinks
def test_a_log_that_cannot_be_examined_does_not_count_as_missing(tmp_path):
    (tmp_path / "node.db-wal").symlink_to("node.db-wal")
    with pytest.raises(StorageError, match="db-wal cannot be read"):
        log_size(tmp_path / "node.db")
    assert not contents(tmp_path)


@pytest.mark.slow
def test_a_backup_replaces_a_damaged_file(path):
    """As the error says: the old write-ahead log has to go."""
    shutil.copy(path, path.parent / "backup")
    kill_while_writing(path)
    path.write_bytes(b"damaged")
    check_refused(path, r"delete node\.db-wal and node\.db-shm if they exist and put a backup in its place")
    path.with_name("node.db-wal").unlink()
    path.with_name("node.db-shm").unlink()
    shutil.copy(path.parent / "backup", path)
    assert log_size(path) == 2 * EPOCH


@pytest.mark.slow
def test_a_backup_with_the_old_write_ahead_log_is_refused(path):
    change(path, f"VACUUM INTO '{path}.copy'")
    kill_while_writing(path)
    path.with_name("node.db.copy").replace(path)
    check_refused(path, "is a backup, and node.db-wal and node.db-shm belong to the file that was here before: delete")


@pytest.mark.parametrize("is_empty", [False, True])
def test_a_write_ahead_log_without_its_file_is_refused(tmp_path, is_empty):
    path = tmp_path / "node.db"
    if is_empty:
        path.touch()
    (tmp_path / "node.db-wal").write_bytes(b"x")
    check_refused(path, "is missing, but its write-ahead log node.db-wal is there: put the file back, or delete")


@needs_movable_files
async def test_a_file_that_is_moved_away_ends_the_node_and_loses_nothing(path):
    elsewhere = path.with_name("elsewhere.db")
    match = "was moved or deleted while the node was using it: put it back and start"
    with pytest.raises(StorageError, match=match):  # noqa: PT012 - the node's block raises it
        async with open_node(port=None, path=path, run_sync=run_inline) as node:
            raw = await connect_raw(node)
            assert await raw.ask(Command.WRITE_EVENTS, append("people", new_events(1)))
            path.rename(elsewhere)
            # It is not acknowledged.
            assert await raw.ask(Command.WRITE_EVENTS, append("people", new_events(1))) is None
    elsewhere.rename(path)
    with open_file(path) as store:
        assert store.last_number("people") >= 0


@pytest.fixture
def damaged(path, autojump_clock):
    """A file whose beginning is intact, and most of the rest is not."""
    with open_file(path) as store:
        store.append("people", -2, [new_event(data=bytes(3000)) for _ in range(200)])
    with path.open("r+b") as file:
        file.seek(20 * 4096)
        file.write(b"\xff" * 4096 * 100)
    return path


async def test_damage_ends_the_node(damaged):
    replies = []
    with pytest.raises(StorageError, match=MALFORMED) as caught:  # noqa: PT012 - the node's block raises it
        async with open_node(port=None, path=damaged, run_sync=run_inline) as node:
            # Two clients find it at once, and one error is raised.
            raws = [await connect_raw(node) for _ in range(2)]
            for raw in raws:
                await raw.send(Command.READ_STREAM_EVENTS_FORWARD, read_stream("people"))
                await raw.send(Command.READ_ALL_EVENTS_FORWARD, read_log())
            for raw in raws:
                replies += await raw.receive_for(5)
    assert caught.value.path == str(damaged)
    assert {reply and reply.command for reply in replies} <= {None}


async def test_damage_that_projections_find_ends_the_node(damaged):
    with pytest.raises(StorageError, match=MALFORMED):
        async with open_node(port=None, path=damaged, projections=True, run_sync=run_inline):
            await trio.sleep_forever()
