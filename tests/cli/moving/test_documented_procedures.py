"""The commands of backups, restores and migrations, as an operator runs them: once, twice, or after an interruption.

In the end, the read models equal those that a new listener builds from the source.
"""

import gzip
import re
import shlex
import sqlite3
import threading
import time
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest
import trio

from tests.cli.shell import TIMEOUT, InThread, run
from tests.support.copying import read
from tests.support.moves import steps_of, url_of, use
from trio_extreme import ALL, ANY, Connection, DeadLetter, Listener, NewEvent, SqliteCheckpoints, run_listeners

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[3] / "docs/operations"
STREAMS = {"totals": ALL, "mailer": "orders"}
SETUP = "CREATE TABLE IF NOT EXISTS seen (listener, stream, number, type)"
DELETED = 2**63 - 1

MANNERS = ["once", "twice", "interrupted"]
REMEDIES = ["handle on the source", "rebuild on the target", "discard"]
every_way = pytest.mark.parametrize(
    ("manner", "remedy"),
    [
        pytest.param(manner, remedy, marks=[pytest.mark.long] * (row != column))
        for row, manner in enumerate(MANNERS)
        for column, remedy in enumerate(REMEDIES)
    ],
)


def listeners(conn, file="shop.db", *, is_broken=False):
    def listener(name):
        async def handle(event, db):
            if event.type == "Poison" and is_broken:
                raise KeyError
            if event.stream in ("orders", "cart"):
                db.defer("INSERT INTO seen VALUES (?, ?, ?, ?)", [name, event.stream, event.number, event.type])
            elif event.stream == "$$cart" and event.json().get("$tb") == DELETED:
                db.defer("DELETE FROM seen WHERE stream = 'cart'")

        return Listener(conn, STREAMS[name], handle, checkpoints=store, name=name, on_error=DeadLetter())

    store = SqliteCheckpoints(file, setup=SETUP)
    return [listener(name) for name in STREAMS]


def catch_up(server, file="shop.db", *, is_broken=False):
    """Run both listeners until they have handled everything, and return their rows."""

    async def listen(conn, _):
        on_log, on_stream = listeners(conn, file, is_broken=is_broken)
        async with run_listeners(on_log, on_stream):
            await on_log.reached(await conn.head())
            await on_stream.reached(await conn.last_number("orders"))
            while not is_broken and (await on_log.dead_letters() or await on_stream.dead_letters()):  # noqa: ASYNC110 - nothing announces it
                await trio.lowlevel.checkpoint()

    use(server, listen)
    with closing(sqlite3.connect(file)) as db:
        return sorted(db.execute("SELECT * FROM seen"))


async def rebuild(conn, _):
    async def clear(db):
        db.defer("DELETE FROM seen")

    for listener in listeners(conn):
        await listener.rebuild(clear)


async def discard(conn, _):
    for listener in listeners(conn):
        await listener.discard_dead_letters(await listener.dead_letters())


async def refill_cart(conn, _):
    await conn.append("cart", [NewEvent("Apple"), NewEvent("Pear")])
    await conn.delete_stream("cart", expected=ANY)
    await conn.append("cart", NewEvent("Plum"))


class Operator:
    """Runs the commands of a page between two servers."""

    def __init__(self, old, new, manner):
        self.old = old
        self.new = new
        self._manner = manner

    def command(self, page, heading, line=0):
        """Return the arguments of a command under a heading, without its pipes, and with the test's addresses."""
        section = (DOCS / page).read_text("utf-8").split(f"# {heading}\n")[1]
        words = shlex.split(re.findall(r"^ *trio-extreme ([^|<\n]*)", section, re.MULTILINE)[line])
        words = shlex.split(shlex.join(words).replace("--postgres '$DATABASE_URL'", "--sqlite shop.db"))
        old = url_of(self.old, grpc=False)
        urls = {"production": old, "old": old, "new": url_of(self.new)}
        # An unknown host raises, so that no command reaches a server other than the test's.
        return [urls[urlsplit(word).hostname] if "://" in word else word for word in words]

    def run(self, words, stop_at=None, *, code=0, stdin=b""):
        """Run a command in this operator's manner. `stop_at` are the arguments for `interrupt`."""
        if self._manner == "interrupted" and stop_at:
            interrupt(words, *stop_at)
        for _ in range(2 if self._manner == "twice" else 1):
            result = run("", *words, stdin=stdin)
            assert result.code == code, result.err
        return result

    def follow(self, result):
        """Run the commands that a cut-over or a restore has printed, and then those that they print."""
        for step in steps_of(result):
            if words := shlex.split(step, comments=True)[1:]:
                self.follow(run("", *words))

    def translate(self, words, remedy):
        """Translate, apply a remedy for the dead letters, and translate again."""
        assert self.run(words, code=1).err.count("its listener has dead letters") == 2
        if remedy == "handle on the source":
            catch_up(self.old)
        else:
            use(self.new, discard if remedy == "discard" else rebuild)
        if remedy == "rebuild on the target":
            catch_up(self.new)
            assert [line["given"] for line in self.run(words, code=1).json_lines(1)] == ["mailer"]
        else:
            self.run(words, (SqliteCheckpoints, "store", 2))

    def assert_complete(self, remedy):
        """Write one more event on both servers, and compare what consumers have received."""

        async def receive(conn, admin):
            assert "shop" in [user.login for user in await admin.users()]
            assert [(event.number, event.type) for event in await read(conn, "prices")] == [(20, "Current")]
            async with conn.subscribe_persistent("orders", "workers", in_flight=10) as events:
                return [(await anext(events)).type for _ in range(3)]

        for server in (self.old, self.new):
            server.append("orders", NewEvent("Shipped"))
            assert use(server, receive) == ["Paid", "Poison", "Shipped"]
        expected = catch_up(self.old, "source.db")
        assert len(expected) == 9
        assert catch_up(self.new, "rebuilt.db") == expected
        assert catch_up(self.new) == [row for row in expected if remedy != "discard" or row[3] != "Poison"]


def interrupt(words, owner, method, calls):
    """Press Ctrl-C when a command has completed this many calls of a method."""
    original = getattr(owner, method)
    reached = threading.Event()
    results = []

    async def hang(*args, **options):
        results.append(result := await original(*args, **options))
        if len(results) == calls:
            reached.set()
            await trio.sleep_forever()
        return result

    with patch.object(owner, method, hang), InThread("", *words) as command:
        assert reached.wait(TIMEOUT)
        return command.interrupt()


@pytest.fixture
def operator(start_server, manner, tmp_path, monkeypatch):
    """The source has a user, a group, expired events and a recreated stream."""

    async def fill(conn, admin):
        nonlocal age
        await conn.update_metadata("prices", max_age=timedelta(hours=1))
        await conn.append("prices", [NewEvent("Expired", bytes(1000)) for _ in range(20)])
        age = 0
        await conn.append("prices", NewEvent("Current"))
        await admin.create_user("shop", "secret")
        await conn.append("orders", NewEvent("Placed"))
        await conn.create_persistent("orders", "workers")
        await refill_cart(conn, admin)
        await conn.append("orders", NewEvent("Paid"))

    monkeypatch.chdir(tmp_path)
    for name in ("TRIO_EXTREME_PASSWORD", "TRIO_EXTREME_TARGET_PASSWORD", "TRIO_EXTREME_NEW_PASSWORD"):
        monkeypatch.setenv(name, "changeit")
    age = 86_400
    old = start_server(version="23.10", now=lambda: time.time() - age)
    use(old, fill)
    return Operator(old, start_server(version="23.10"), manner)


def cause_dead_letters(server):
    server.append("orders", NewEvent("Poison"))
    catch_up(server, is_broken=True)


def back_up_and_restore(operator):
    export = operator.command("restore.md", "Back up")
    backup = gzip.compress(operator.run(export).out.encode())
    verify = operator.command("restore.md", "Back up", 1)
    operator.run(verify, stdin=backup[: len(backup) // 2], code=1)
    operator.run(verify, stdin=backup)
    Path("backup.jsonl.gz").write_bytes(backup)
    restored = operator.run(operator.command("restore.md", "Restore a backup"), (Connection, "append", 4))
    if "placeholders" in restored.err:
        operator.run(operator.command("migration.md", "2. Scavenge the target"))
    operator.follow(restored)
    return operator.command("restore.md", "Restore a backup", 1)


def cut_over(operator):
    """Do steps 5 and 6, and return the command of step 7."""
    words = operator.command("migration.md", "5. Cut over")
    operator.follow(operator.run(words, (Connection, "append", 1)))
    operator.run(operator.command("migration.md", "2. Scavenge the target"))
    operator.run(operator.command("migration.md", "6. Check the result"), (Connection, "last_number", 1))
    return operator.command("migration.md", "7. Translate the checkpoints")


def migrate(operator):
    copy = operator.command("migration.md", "1. Start the copy")
    interrupt(copy, Connection, "append", 4)
    operator.run(operator.command("migration.md", "2. Scavenge the target"))
    operator.follow(operator.run([*copy, "--cut-over"], (Connection, "ensure_persistent", 1)))
    # The programs are still running.
    use(operator.old, refill_cart)
    cause_dead_letters(operator.old)
    return cut_over(operator)


@every_way
def test_a_restore(operator, remedy):
    cause_dead_letters(operator.old)
    operator.translate(back_up_and_restore(operator), remedy)
    operator.assert_complete(remedy)


@every_way
def test_a_migration(operator, remedy):
    operator.translate(migrate(operator), remedy)
    operator.assert_complete(remedy)


@pytest.mark.parametrize("manner", ["twice"])
def test_a_rollback(operator):
    operator.translate(migrate(operator), "handle on the source")
    use(operator.new, refill_cart)
    operator.new.append("orders", NewEvent("Shipped"))
    expected = catch_up(operator.new)
    back = Operator(operator.new, operator.old, "twice")
    back.run(cut_over(back))
    assert catch_up(operator.old) == catch_up(operator.old, "rebuilt.db") == expected


@pytest.mark.parametrize("manner", ["once"])
def test_partial_does_not_set_back_a_listener_that_was_rebuilt_on_the_target(operator):
    cause_dead_letters(operator.old)
    translate = back_up_and_restore(operator)
    operator.run(translate, code=1)
    operator.new.append("orders", NewEvent("Shipped"))
    use(operator.new, rebuild)
    expected = catch_up(operator.new)
    operator.run([*translate, "--partial"], code=1)
    assert catch_up(operator.new) == expected
