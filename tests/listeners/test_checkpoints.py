"""Checkpoint stores: the test kit, invalid files, locking and cancellation."""

import json
import sqlite3
from contextlib import closing
from functools import partial

import pytest
import trio

from tests.sessions.steps import cancelled_at
from trio_extreme import (
    CheckpointError,
    FileCheckpoints,
    InvalidArgument,
    MemoryCheckpoints,
    Position,
    SqliteCheckpoints,
)
from trio_extreme.listeners.checkpoints import BEFORE_FIRST, from_text, run_inline, to_text
from trio_extreme.testing import check_checkpoints

ALL = "$all"
SETUP = "CREATE TABLE IF NOT EXISTS counts (what TEXT PRIMARY KEY, many INTEGER NOT NULL)"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "čekpoint.db"


def in_file(path):
    return FileCheckpoints(path, run_sync=run_inline)


def in_sqlite(path):
    return SqliteCheckpoints(path, setup=SETUP, run_sync=run_inline)


def content_of(path):
    return path.read_bytes()


def fill(path, content):
    path.write_bytes(content)


def make_private(path):
    path.chmod(0o600)


def is_private(path):
    return path.stat().st_mode & 0o777 == 0o600


def number_of(path):
    """Return a number that changes when the file is replaced."""
    return path.stat().st_ino


# --- the kit


@pytest.mark.parametrize("make", [FileCheckpoints, SqliteCheckpoints])
async def test_the_kit_finds_nothing(make, path):
    await check_checkpoints(partial(make, path))


async def test_the_kit_finds_nothing_in_memory():
    await check_checkpoints(MemoryCheckpoints, lasting=False)


class Odd(MemoryCheckpoints):
    """A store with one fault."""

    def __init__(self, fault):
        super().__init__()
        self.fault = fault

    async def load(self, name):
        found = await super().load(self._known(name))
        return "" if found is None and self.fault == "has something" else found

    async def store(self, name, checkpoint):
        if self.fault == "first stays" and await self.load(name):
            return
        if self.fault == "torn":
            self._texts[name] = checkpoint[:3]
            await trio.sleep(0.0015)
        await super().store(self._known(name), checkpoint)

    def _known(self, name):
        return name.strip() if self.fault == "strips" else name.lower() if self.fault == "no case" else name

    def hold(self, name):
        return trio.CancelScope() if self.fault == "not held" else super().hold(name)


class Shared(MemoryCheckpoints):
    """Reads all, waits, and writes all."""

    async def store(self, name, checkpoint):
        texts = {**self._texts, name: checkpoint}
        await trio.lowlevel.cancel_shielded_checkpoint()
        self._texts = texts


@pytest.mark.parametrize(
    ("fault", "complaint"),
    [
        ("has something", "although none was stored"),
        ("first stays", "was stored last"),
        ("strips", "has a checkpoint"),
        ("no case", "has a checkpoint"),
        ("torn", "neither the old nor the new"),
    ],
)
async def test_the_kit_finds(fault, complaint, autojump_clock):
    with pytest.raises(AssertionError, match=complaint):
        await check_checkpoints(partial(Odd, fault), lasting=False)


async def test_the_kit_finds_what_is_shared_or_forgotten():
    with pytest.raises(AssertionError, match="overwrite each other"):
        await check_checkpoints(Shared, lasting=False)
    with pytest.raises(AssertionError, match="a new store has lost it"):
        await check_checkpoints(MemoryCheckpoints)


# --- places


@pytest.mark.parametrize(
    ("place", "stream", "text"),
    [
        (41, "people", "41@people"),
        (BEFORE_FIRST, "a@b", "-1@a@b"),
        (Position(12, 10), ALL, "C:12/P:10@$all"),
        (Position(12, 10, inclusive=True), ALL, "C:12/P:10+@$all"),
    ],
)
def test_a_place_is_a_text_and_comes_back(place, stream, text):
    assert to_text(place, stream) == text
    assert from_text(text, stream, "it") == place


@pytest.mark.parametrize(
    "text",
    [
        "",
        "41",
        "@people",
        "4 1@people",
        "-2@people",
        "99999999999999999999@people",
        f"{2**63}@people",
        "C:1/P:1@people",
    ],
)
def test_a_text_that_is_no_place_is_reported(text):
    with pytest.raises(CheckpointError, match=r"checkpoint 'x' is damaged"):
        from_text(text, "people", "checkpoint 'x'")


def test_the_checkpoint_of_another_stream_is_reported():
    with pytest.raises(CheckpointError, match=r"'x' belongs to a listener to 'orders', not to 'people'"):
        from_text("41@orders", "people", "'x'")
    with pytest.raises(CheckpointError, match="damaged"):
        from_text("41@$all", ALL, "x")


# --- holding a name


@pytest.mark.parametrize("make", [in_file, in_sqlite])
async def test_a_name_of_one_file_is_held_once_whoever_asks(make, path):
    (path.parent / "link").symlink_to(path)
    async with make(path).hold("people"):
        for other in (make(path), make(path.parent / "link")):
            with pytest.raises(CheckpointError, match=r"'people' of <.*: another listener runs with it"):
                async with other.hold("people"):
                    pytest.fail("it was held twice")
    async with make(path).hold("people"):
        pass


# --- damaged files


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b'{"people": 41}', b"\xff", b"[" * 100_000])
async def test_a_file_with_other_content_is_reported_and_not_touched(content, path):
    fill(path, content)
    for action in (in_file(path).load, hold):
        with pytest.raises(CheckpointError, match=r"čekpoint.db is damaged, or not a file of checkpoints"):
            await action("people" if action is not hold else in_file(path))
    assert content_of(path) == content


@pytest.mark.parametrize("content", [b"no database at all" * 100, b"SQLite format 3\0" + b"\xff" * 5000])
async def test_a_file_that_is_no_database_is_reported_and_not_touched(content, path):
    fill(path, content)
    for action in (in_sqlite(path).load, hold):
        with pytest.raises(CheckpointError, match=r"čekpoint.db (is damaged, or no SQLite database|cannot be used)"):
            await action("people" if action is not hold else in_sqlite(path))
    assert content_of(path) == content


async def test_a_place_that_cannot_be_used_is_reported(tmp_path):
    for store in (in_file(tmp_path), in_sqlite(tmp_path)):
        with pytest.raises(CheckpointError, match=f"{tmp_path.name} cannot be"):
            await store.load("people")
    file = in_file(tmp_path / "missing" / "file")
    async with file.hold("people"):
        with pytest.raises(CheckpointError, match="file cannot be written"):
            await file.store("people", "1@people")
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
        before = number_of(path)
        await store.store("osobe", "2@osobe")
    assert json.loads(content_of(path)) == {"people": "1@people", "osobe": "2@osobe"}
    assert number_of(path) != before
    assert list(path.parent.iterdir()) == [path]


async def test_a_file_that_somebody_else_changes_is_reported(path):
    ours, theirs = in_file(path), in_file(path)
    async with ours.hold("people"), theirs.hold("orders"):
        await ours.store("people", "1@people")
        with pytest.raises(CheckpointError, match="was changed by another program"):
            await theirs.store("orders", "1@orders")
    assert await ours.load("people") == "1@people"


async def test_a_link_stays_one_and_the_file_keeps_its_permissions(path):
    link = path.with_name("link")
    link.symlink_to(path.name)
    store = FileCheckpoints(link)
    async with store.hold("people"):
        await store.store("people", "1@people")
        make_private(path)
        await store.store("people", "2@people")
    assert link.is_symlink()
    assert json.loads(content_of(path)) == {"people": "2@people"}
    assert is_private(path)


@pytest.mark.parametrize("method", ["replace", "read_bytes"])
async def test_a_file_that_another_program_has_open(method, path, monkeypatch, autojump_clock):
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
    """It takes waiting for a thread for idleness."""
    store = make(path)
    with trio.fail_after(1):
        async with store.hold("people"):
            for number in range(20):
                await store.store("people", f"{number}@people")
    assert autojump_clock.current_time() == 0


async def test_what_the_first_release_has_stored(path):
    fill(path, b'{\n "osobe": "41@osobe",\n "$all": "C:1250/P:1250+@$all"\n}\n')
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


async def test_a_file_at_each_step_of_cancelling(path):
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
    assert isinstance(total, int)
    return total


async def test_work_and_checkpoint_are_there_together(path):
    store = in_sqlite(path)
    async with store.hold("people"):
        work = Count()
        assert await store.transact("people", "1@people", work)
        assert (await store.load("people"), counted(path)) == ("1@people", 3)
        # One without a checkpoint, and one that wants none of it.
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
    """As a careless handler may."""
    with pytest.raises(sqlite3.IntegrityError):
        await db.execute("INSERT OR ROLLBACK INTO counts VALUES ('all', 1)")


async def roll_back_and_go_on(db):
    await roll_back(db)
    await db.fetchall("SELECT * FROM counts")


async def say(sql, db):
    await db.execute(sql)


@pytest.mark.parametrize(
    ("then", "error"),
    [
        (fail, KeyError),
        (roll_back, CheckpointError),
        (roll_back_and_go_on, sqlite3.OperationalError),
        *((partial(say, sql), InvalidArgument) for sql in ("COMMIT", "rollback", "BEGIN", "end transaction")),
        (partial(say, "SELECT * FROM nothing"), sqlite3.OperationalError),
    ],
    ids=range(8),
)
async def test_what_fails_leaves_nothing(then, error, path):
    store = in_sqlite(path)
    async with store.hold("people"):
        await store.store("people", "1@people")
        with pytest.raises(error):
            await store.transact("people", "2@people", Count(then=then))
        assert (await store.load("people"), counted(path)) == ("1@people", 0)
        await store.transact("people", "2@people", Count(then=partial(say, "SAVEPOINT a")))
        assert counted(path) == 3


async def test_a_handler_sees_what_it_has_changed_and_may_have_tasks(path):
    async def look(db):
        assert await db.fetchall("SELECT what, many FROM counts WHERE what = :what", {"what": "a"}) == [("a", 1)]
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(say, "UPDATE counts SET many = many + 10", db)

    store = SqliteCheckpoints(path, setup=SETUP)
    async with store.hold("people"):
        await store.transact("people", "1@people", Count(then=look))
    assert counted(path) == 3 + 5 * 3 * 10


async def test_at_each_step_of_cancelling_both_are_there_or_neither(path):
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
        await hold(make(path))


async def test_another_writer_is_waited_for_but_not_for_ever(path, autojump_clock):
    store = in_sqlite(path)
    async with store.hold("people"):
        with closing(sqlite3.connect(path, isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            with trio.move_on_after(50) as scope:
                await store.store("people", "1@people")
            assert scope.cancelled_caught
            with pytest.raises(CheckpointError, match="database is locked"):
                await store.store("people", "1@people")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(store.store, "people", "2@people")
                await trio.sleep(5)
                other.execute("ROLLBACK")
        assert await store.load("people") == "2@people"


@pytest.mark.long
async def test_another_writer_is_waited_for_when_the_file_is_opened(path, autojump_clock):
    store = SqliteCheckpoints(path, setup="CREATE TABLE IF NOT EXISTS more (number INTEGER)", run_sync=run_inline)
    async with in_sqlite(path).hold("other"):
        with closing(sqlite3.connect(path, isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            with trio.move_on_after(50) as scope:
                await store.load("people")
            assert scope.cancelled_caught
            with pytest.raises(CheckpointError, match="database is locked"):
                await store.load("people")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(hold, store)
                await trio.sleep(50)
                other.execute("ROLLBACK")
        assert await store.load("people") == "1@people"


async def hold(store):
    async with store.hold("people"):
        await store.store("people", "1@people")
