"""Checkpoint stores: the test kit, invalid files, locking and cancellation."""

# ruff: noqa: ASYNC240 - nothing else runs while these tests touch a file

import json
import sqlite3
from contextlib import closing, nullcontext
from functools import partial

import pytest
import trio

from tests.sessions.steps import cancelled_at
from tests.support.systems import WINDOWS, needs_symlinks
from trio_extreme import (
    ALL,
    CheckpointError,
    FileCheckpoints,
    Filter,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    Position,
    SqliteCheckpoints,
)
from trio_extreme.checkpoints.texts import BEFORE_FIRST, filter_mark, from_text, to_text
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.testing import check_checkpoints

SETUP = "CREATE TABLE IF NOT EXISTS counts (what TEXT PRIMARY KEY, many INTEGER NOT NULL)"


def in_file(path):
    return FileCheckpoints(path, run_sync=run_inline)


def in_sqlite(path):
    return SqliteCheckpoints(path, setup=SETUP, run_sync=run_inline)


async def store_one(store):
    async with store.hold("people"):
        await store.store("people", "1@people")


# --- the kit


@pytest.mark.slow
async def test_our_stores_pass_the_check(path):
    await check_checkpoints(MemoryCheckpoints, lasting=False)
    await check_checkpoints(partial(FileCheckpoints, path.with_suffix(".json")), replicas=True)
    await check_checkpoints(partial(SqliteCheckpoints, path), replicas=True)


class FaultyStore(MemoryCheckpoints):
    def __init__(self, fault):
        super().__init__()
        self.fault = fault

    async def load(self, name):
        found = await super().load(self._key(name))
        return "" if found is None and self.fault == "has something" else found

    async def store(self, name, checkpoint):
        if self.fault == "first stays" and await self.load(name):
            return
        if self.fault == "torn":
            self._texts[name] = checkpoint[:3]
            await trio.sleep(0.0015)
        if self.fault == "lost update":
            texts = dict(self._texts)
            await trio.lowlevel.cancel_shielded_checkpoint()
            self._texts = texts
        await super().store(self._key(name), checkpoint)

    def _key(self, name):
        return name.strip() if self.fault == "strips" else name.lower() if self.fault == "no case" else name

    def hold(self, name):
        return nullcontext() if self.fault == "not held" else super().hold(name)


@pytest.mark.parametrize(
    ("fault", "complaint"),
    [
        ("has something", "although none was stored"),
        ("first stays", "was stored last"),
        ("strips", "has a checkpoint"),
        ("no case", "has a checkpoint"),
        ("torn", "neither the old nor the new"),
        ("lost update", "overwrite each other"),
        ("not held", "succeeded twice"),
        ("in memory", "a new store has lost it"),
    ],
)
async def test_the_check_reports_a_faulty_store(fault, complaint, autojump_clock):
    with pytest.raises(AssertionError, match=complaint):
        await check_checkpoints(partial(FaultyStore, fault))


# --- texts


@pytest.mark.parametrize(
    ("checkpoint", "stream", "text"),
    [
        (41, "people", "41@people"),
        (BEFORE_FIRST, "a@b", "-1@a@b"),
        (Position(12, 10), ALL, "C:12/P:10@$all"),
        (Position(12, 10, inclusive=True), ALL, "C:12/P:10+@$all"),
    ],
)
def test_a_checkpoint_round_trips_through_its_text(checkpoint, stream, text):
    assert to_text(checkpoint, stream) == text
    assert from_text(text, stream, "it") == checkpoint


def test_the_mark_of_a_filter_is_the_same_in_every_release():
    assert filter_mark(Filter.by_stream("b", "a")) == filter_mark(Filter.by_stream("a", "b")) == "#0c91622c"
    assert from_text("C:12/P:10@$all#0c91622c", ALL, "it") == Position(12, 10)
    assert from_text("41@$all#0c91622c", "$all#0c91622c", "it") == 41


@pytest.mark.parametrize("text", ["", "4x", "@s", "4 1@s", "-2@s", f"{10**19}@s", f"{2**63}@s", "C:1/P:1@s", "41@$all"])
def test_a_damaged_text_is_reported(text):
    with pytest.raises(CheckpointError, match=r"checkpoint 'x' is damaged: .* like '(41@s|C:1250/P:1250@\$all)'"):
        from_text(text, ALL if text.endswith(ALL) else "s", "checkpoint 'x'")


@pytest.mark.parametrize(
    ("stream", "loaded", "advice"),
    [
        ("people", "0", "must have the form '0@people', not '0'"),
        ("people", "-1", "must have the form '-1@people', not '-1'"),
        (ALL, "C:5/P:5", "must have the form 'C:5/P:5@$all', not 'C:5/P:5'"),
        ("people", 0, "must be a str like '41@people', not int"),
        (ALL, b"C:5/P:5@$all", "must be a str like 'C:1250/P:1250@$all', not bytes"),
    ],
)
async def test_a_store_that_loads_only_a_number_is_shown_the_expected_form(conn, stream, loaded, advice):
    class Ported(MemoryCheckpoints):
        async def load(self, name):
            return loaded

    async def handle(event):
        pass

    with pytest.raises(CheckpointError, match="a store must load the text that the listener has stored") as caught:
        await Listener(conn, stream, handle, checkpoints=Ported()).run()
    assert advice in str(caught.value)
    assert "damaged" not in str(caught.value)


# --- holding a name


@pytest.mark.parametrize("make", [in_file, in_sqlite])
@needs_symlinks
async def test_two_stores_on_one_file_cannot_hold_the_same_name(make, path):
    (path.parent / "link").symlink_to(path)
    async with make(path).hold("people"):
        for other in (make(path), make(path.parent / "link")):
            with pytest.raises(CheckpointError, match=r"'people' of <.*: another listener runs with it"):
                async with other.hold("people"):
                    pytest.fail("it was held twice")
    async with make(path).hold("people"):
        pass


# --- damaged files


@pytest.mark.parametrize(
    ("make", "complaint", "contents"),
    [
        (in_file, "not a file of checkpoints", [b"", b"{", b"[]", b'{"people": 41}', b"\xff", b"[" * 100_000]),
        (in_sqlite, "not an SQLite database", [b"no database at all" * 100, b"SQLite format 3\0" + b"\xff" * 5000]),
    ],
)
async def test_a_damaged_file_is_reported_and_not_touched(make, complaint, contents, path):
    for content in contents:
        path.write_bytes(content)
        for use in (partial(make(path).load, "people"), partial(store_one, make(path))):
            with pytest.raises(CheckpointError, match=f"čekpoint.db is damaged, or {complaint}"):
                await use()
        assert path.read_bytes() == content


async def test_a_huge_file_is_not_read_and_a_mistake_is_named_by_its_line(path):
    path.write_text('{\n "people": "1@people",\n "orders": "2@orders",\n}')
    with pytest.raises(CheckpointError, match="in line 3; repair it"):
        await in_file(path).load("people")
    with path.open("wb") as file:
        file.truncate(2**27)
    with pytest.raises(CheckpointError, match="has more than 67,108,864 bytes, so it is not a file of checkpoints"):
        await in_file(path).load("people")


async def test_an_unusable_path_or_setup_is_reported(tmp_path):
    for store in (in_file(tmp_path), in_sqlite(tmp_path)):
        with pytest.raises(CheckpointError, match=f"{tmp_path.name} cannot be"):
            await store.load("people")
    with pytest.raises(CheckpointError, match="file cannot be written"):
        await store_one(in_file(tmp_path / "missing" / "file"))
    with pytest.raises(CheckpointError, match="cannot be used"):
        await in_sqlite(tmp_path / "missing" / "file").load("people")
    with pytest.raises(InvalidArgument, match=r"path must name a file, not ':memory:'"):
        SqliteCheckpoints(":memory:")
    with pytest.raises(InvalidArgument, match=r"setup: near \"CRATE\""):
        await SqliteCheckpoints(tmp_path / "x", setup="CRATE TABLE", run_sync=run_inline).load("people")


# --- files


async def test_a_file_is_readable_and_replaced_as_a_whole(path):
    store = in_file(path)
    async with store.hold("people"), store.hold("osobe"):
        await store.store("people", "1@people")
        before = path.stat().st_ino
        await store.store("osobe", "2@osobe")
    assert json.loads(path.read_bytes()) == {"people": "1@people", "osobe": "2@osobe"}
    assert path.stat().st_ino != before
    assert list(path.parent.iterdir()) == [path]


async def test_a_file_that_somebody_else_changes_is_reported(path):
    ours, theirs = in_file(path), in_file(path)
    async with ours.hold("people"), theirs.hold("orders"):
        await ours.store("people", "1@people")
        with pytest.raises(CheckpointError, match="was changed by another program"):
            await theirs.store("orders", "1@orders")
    assert await ours.load("people") == "1@people"


@needs_symlinks
async def test_storing_preserves_a_symlink_and_the_permissions(path):
    link = path.with_name("link")
    link.symlink_to(path.name)
    store = FileCheckpoints(link)
    async with store.hold("people"):
        await store.store("people", "1@people")
        path.chmod(0o600)
        await store.store("people", "2@people")
    assert link.is_symlink()
    assert json.loads(path.read_bytes()) == {"people": "2@people"}
    assert path.stat().st_mode & 0o777 == (0o666 if WINDOWS else 0o600)


@pytest.mark.parametrize("method", ["replace", "read_bytes"])
async def test_a_file_that_another_program_has_open_is_retried(method, path, monkeypatch, autojump_clock):
    """Windows refuses to replace it, and sometimes to read it, until that program is done."""
    store, real, refusals = FileCheckpoints(path), getattr(type(path), method), 0

    def refuse(*args):
        nonlocal refusals
        if refusals:
            refusals -= 1
            raise PermissionError(13, "Permission denied")
        return real(*args)

    monkeypatch.setattr(type(path), method, refuse)
    async with store.hold("people"):
        refusals = 5
        await store.store("people", "1@people")
        refusals = 10**9
        with pytest.raises(CheckpointError, match=r"cannot be written \(Permission denied\): check its disk"):
            await store.store("people", "2@people")
        refusals = 0
        assert await store.load("people") == "1@people"


@pytest.mark.parametrize("make", [FileCheckpoints, SqliteCheckpoints])
async def test_a_mock_clock_does_not_jump_while_a_store_works(make, path, autojump_clock):
    """To that clock, a task that waits for a thread looks idle."""
    store = make(path)
    with trio.fail_after(1):
        async with store.hold("people"):
            for number in range(20):
                await store.store("people", f"{number}@people")
    assert autojump_clock.current_time() == 0


async def test_files_of_the_first_release_still_work(path):
    path.write_bytes(b'{\n "osobe": "41@osobe",\n "$all": "C:1250/P:1250+@$all"\n}\n')
    assert [await FileCheckpoints(path).load(name) for name in ("osobe", "$all")] == ["41@osobe", "C:1250/P:1250+@$all"]
    other = path.with_name("other")
    with closing(sqlite3.connect(other)) as db:
        db.executescript("""
            PRAGMA journal_mode = WAL;
            CREATE TABLE trio_extreme_checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT NOT NULL);
            INSERT INTO trio_extreme_checkpoints VALUES ('osobe', '41@osobe');
        """)
    store = SqliteCheckpoints(other)
    async with store.hold("osobe"):
        assert await store.load("osobe") == "41@osobe"
        await store.store("osobe", "42@osobe")


async def test_cancelling_leaves_the_old_or_the_new_file(path):
    store = in_file(path)
    for step in range(1, 20):
        with cancelled_at(step, of_all=False) as cancelled:
            async with store.hold("people"):
                await store.store("people", f"{step}@people")
        async with store.hold("people"):
            assert await store.load("people") in (None, f"{step}@people", f"{step - 1}@people")
            await store.store("people", f"{step}@people")
        if not cancelled.reached:
            return
    pytest.fail("it never ends")


# --- SQLite: transactions


class Count:
    """Work that counts, and then does something else."""

    def __init__(self, *, then=None, done=True):
        self._then = then
        self._done = done

    async def __call__(self, db):
        self.db = db
        sql = "INSERT INTO counts VALUES (?, 1) ON CONFLICT DO UPDATE SET many = many + 1"
        assert await db.execute(sql, ["all"]) == 1
        assert await db.executemany(sql, [["a"], ["b"]]) == 2
        if self._then is not None:
            await self._then(db)
        return self._done


def counted(path):
    with closing(sqlite3.connect(path)) as db:
        ((total,),) = db.execute("SELECT ifnull(sum(many), 0) FROM counts")
    return total


async def test_work_and_checkpoint_are_committed_together(path):
    store = in_sqlite(path)
    async with store.hold("people"):
        work = Count()
        assert await store.transact("people", "1@people", work)
        assert (await store.load("people"), counted(path)) == ("1@people", 3)
        # One without a checkpoint, and one that is rolled back.
        assert await store.transact("people", None, Count())
        assert not await store.transact("people", "2@people", Count(done=False))
        assert (await store.load("people"), counted(path)) == ("1@people", 6)
        with pytest.raises(RuntimeError, match="this transaction is over"):
            await work.db.execute("SELECT 1")
    with pytest.raises(RuntimeError, match="only the holder of checkpoint 'people' can store it"):
        await store.store("people", "9@people")


async def fail(db):
    raise KeyError


async def roll_back(db):
    with pytest.raises(sqlite3.IntegrityError):
        await db.execute("INSERT OR ROLLBACK INTO counts VALUES ('all', 1)")


async def roll_back_and_query(db):
    await roll_back(db)
    await db.fetchall("SELECT * FROM counts")


async def execute(sql, db):
    await db.execute(sql)


@pytest.mark.parametrize(
    ("then", "error"),
    [
        (fail, KeyError),
        (roll_back, CheckpointError),
        (roll_back_and_query, sqlite3.OperationalError),
        *((partial(execute, sql), InvalidArgument) for sql in ("COMMIT", "rollback", "BEGIN", "end transaction")),
        (partial(execute, "SELECT * FROM nothing"), sqlite3.OperationalError),
    ],
    ids=range(8),
)
async def test_a_failed_transaction_is_rolled_back(then, error, path):
    store = in_sqlite(path)
    async with store.hold("people"):
        await store.store("people", "1@people")
        with pytest.raises(error):
            await store.transact("people", "2@people", Count(then=then))
        assert (await store.load("people"), counted(path)) == ("1@people", 0)
        await store.transact("people", "2@people", Count(then=partial(execute, "SAVEPOINT a")))
        assert counted(path) == 3


async def test_a_handler_sees_what_it_has_changed_and_may_have_tasks(path):
    async def look(db):
        assert await db.fetchall("SELECT what, many FROM counts WHERE what = :what", {"what": "a"}) == [("a", 1)]
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(execute, "UPDATE counts SET many = many + 10", db)

    store = SqliteCheckpoints(path, setup=SETUP)
    async with store.hold("people"):
        await store.transact("people", "1@people", Count(then=look))
    assert counted(path) == 3 + 5 * 3 * 10


async def test_cancelling_commits_both_work_and_checkpoint_or_neither(path):
    store = in_sqlite(path)
    done = 0
    for step in range(1, 40):
        with cancelled_at(step, of_all=False) as cancelled:
            async with store.hold("people"):
                before = await store.load("people")
                await store.transact("people", f"{step}@people", Count())
        done += await store.load("people") == f"{step}@people"
        assert counted(path) == 3 * done, step
        if not cancelled.reached:
            assert before != f"{step}@people"
            assert done > 1
            return
    pytest.fail("it never ends")


async def test_two_processes_with_one_name_do_not_both_commit(path, monkeypatch):
    # Neither store sees that the other holds the name, as in two processes.
    monkeypatch.delattr(SqliteCheckpoints, "_identity")
    ours, theirs = in_sqlite(path), in_sqlite(path)
    async with ours.hold("people"), theirs.hold("people"):
        await ours.transact("people", "0@people", Count())
        with pytest.raises(CheckpointError, match=r"'people' in .* was changed by another listener with the same name"):
            await theirs.transact("people", "0@people", Count())
        assert (await ours.load("people"), counted(path)) == ("0@people", 3)


@pytest.mark.parametrize("make", [in_file, in_sqlite])
async def test_a_checkpoint_can_be_replaced_without_loading_it(make, path):
    for _ in range(2):
        await store_one(make(path))


@pytest.mark.parametrize("opening", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.slow
async def test_a_locked_database_is_retried_until_a_timeout(path, opening, autojump_clock):
    await in_sqlite(path).load("people")
    # To create a table, opening needs the lock too.
    store = SqliteCheckpoints(path, setup="CREATE TABLE IF NOT EXISTS more (number INTEGER)" if opening else "")
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        async with nullcontext() if opening else store.hold("people"), trio.open_nursery() as nursery:
            write = partial(store_one, store) if opening else partial(store.store, "people", "1@people")
            other.execute("BEGIN IMMEDIATE")
            with pytest.raises(trio.TooSlowError), trio.fail_after(50):
                await write()
            with pytest.raises(CheckpointError, match="database is locked"):
                await write()
            nursery.start_soon(write)
            await trio.sleep(5)
            other.execute("ROLLBACK")
    assert await store.load("people") == "1@people"
