"""`listeners rename`, `move` and `rewind` change all of a listener's rows or none, and only while it is stopped."""

import re
import time
from contextlib import contextmanager
from uuid import uuid4

import pytest
import trio

from tests.cli.shell import InThread, run, run_on_terminal
from tests.support.bridge_apis import wait_until
from tests.support.moves import settle
from tests.support.postgres import dsn, postgres
from tests.support.restored_shop import HOUR, database, only, protocol, shop, time_ago
from trio_extreme import ALL, START, DeadLetter, FileCheckpoints, NewEvent, ReadModelVersion, blocking
from trio_extreme.listeners.service import members, publishing

__all__ = ["database", "dsn", "postgres", "protocol", "shop"]

pytestmark = pytest.mark.slow


def act(shop, words):
    return run(f"listeners {words} --yes", *shop.store_option)


def rewind(shop, when=None):
    return run("listeners rewind mailer --yes", when or time_ago(HOUR / 2), "--url", shop.url, *shop.store_option)


def insert(shop, name, text, table="trio_extreme_checkpoints"):
    shop.model.query(f"INSERT INTO {table} VALUES ('{name}', '{text}')")  # noqa: S608 - our values


def dead_letters(shop, table="trio_extreme_dead_letters"):
    return sorted(shop.model.query(f"SELECT listener, stream FROM {table}"))  # noqa: S608 - our table


def park_order_2(shop, database, *names):
    shop.options = {"on_error": DeadLetter(), "partitions": 3 if database == "postgres" else None}
    shop.bad = {2}
    shop.order(1, 2, 3)
    shop.work(*names)


@contextmanager
def running(shop, name, **options):
    with blocking.open_connection(shop.url) as conn:
        listener = shop.listener(conn, name, **options)
        with blocking.run_listeners(listener):
            yield listener


@pytest.fixture
def _quick_statuses(monkeypatch):
    monkeypatch.setattr(publishing, "_AFTER_CHANGE", 0.05)
    monkeypatch.setattr(publishing, "_SAMPLE_INTERVAL", 0.05)
    monkeypatch.setattr(members, "_FAILING_TIME", 0.2)


# --- rename


@only(protocol="grpc")
def test_a_renamed_listener_has_its_partitions_marker_and_dead_letters(shop, database):
    park_order_2(shop, database, "sa_es", "mailer")
    # Neither a wildcard nor a prefix may select these.
    others = [("sa_es:other", "1@a"), ("sales:partition:1", "1@b")]
    for row in [*others, ("sa_es:moved", "marker")]:
        insert(shop, *row)
    before = shop.checkpoints()
    assert act(shop, "rename sa_es revenue").json() == {"listener": "sa_es", "result": "renamed", "entries": 1}
    renamed = [row if row in others else (row[0].replace("sa_es", "revenue"), row[1]) for row in before]
    assert shop.checkpoints() == sorted(renamed)
    assert dead_letters(shop) == [("mailer", "order-2"), ("revenue", "order-2")]
    shop.bad = set()
    shop.order(4)
    with running(shop, "revenue"):
        wait_until(lambda: shop.model.rows() == [1, 2, 3, 4])


@only(protocol="grpc")
@pytest.mark.parametrize(
    "row", ["revenue", "revenue:partition:2", None], ids=["checkpoint", "partition", "dead letter"]
)
def test_a_rename_overwrites_nothing(shop, database, row):
    park_order_2(shop, database, "totals", "revenue")
    shop.model.query("DELETE FROM trio_extreme_checkpoints WHERE name LIKE 'revenue%'")
    if row is not None:
        shop.model.query("DELETE FROM trio_extreme_dead_letters WHERE listener = 'revenue'")
        insert(shop, row, "1@other")
    before = shop.checkpoints(), dead_letters(shop)
    act(shop, "rename totals revenue").assert_fails(1, "another listener 'revenue'", "nothing was changed", "remove")
    assert (shop.checkpoints(), dead_letters(shop)) == before


@only(protocol="grpc")
def test_the_name_of_a_removed_listener_is_free_and_its_marker_is_not_inherited(shop):
    shop.order(1)
    shop.work("totals", "revenue")
    insert(shop, "revenue:moved", "marker")
    assert act(shop, "remove revenue").code == 0
    assert act(shop, "rename totals revenue").code == 0
    assert [name for name, _ in shop.checkpoints()] == ["revenue"]


@only(protocol="grpc", database="postgres")
@pytest.mark.parametrize("words", ["rename totals revenue", "move totals blue"])
def test_a_failure_at_the_last_statement_changes_nothing(shop, database, words):
    park_order_2(shop, database, "totals")
    shop.model.query("CREATE SCHEMA blue; CREATE TABLE holder (LIKE trio_extreme_dead_letters)")
    shop.model.query("INSERT INTO holder TABLE trio_extreme_dead_letters")
    key = "listener, key_hash, checkpoint, prepare_position"
    shop.model.query(f"ALTER TABLE holder ADD FOREIGN KEY ({key}) REFERENCES trio_extreme_dead_letters")
    before = shop.checkpoints(), dead_letters(shop)
    act(shop, words).assert_fails(1, "foreign key")
    assert (shop.checkpoints(), dead_letters(shop)) == before


@only(protocol="grpc")
@pytest.mark.usefixtures("_quick_statuses")
@pytest.mark.parametrize("name", ["totals", "revenue"])
def test_no_listener_may_run_under_either_name(shop, name):
    shop.order(1)
    shop.work("totals")
    if name == "revenue":
        # It has no events, and so no checkpoint.
        shop.stream = "order-7"
    with running(shop, name, start=START):
        wait_until(lambda: (name, "live") in run("listeners", *shop.store_option).values("listener", "state"))
        act(shop, "rename totals revenue").assert_fails(1, f"listener {name!r} is running; nothing was changed")
    assert "totals" in dict(shop.checkpoints())


@only(protocol="grpc", database="sqlite")
def test_a_rename_asks_first(shop):
    shop.order(1)
    shop.work("totals")
    for answer, name in ("n", "totals"), ("y", "revenue"):
        result = run_on_terminal("listeners rename totals revenue", *shop.store_option, typed=f"{answer}\n")
        assert "Rename listener totals to revenue?" in result.out
        assert list(dict(shop.checkpoints())) == [name]
    act(shop, "rename totals revenue").assert_fails(1, "has no listener 'totals'")


@only(protocol="grpc", database="postgres")
def test_a_listener_in_a_version_is_renamed_only_with_the_printed_command(shop, dsn):
    shop.order(1)
    for number in "12":
        shop.work("totals", checkpoints=shop.model.store(version=ReadModelVersion("reports", number)))
    result = act(shop, "rename totals revenue")
    result.assert_fails(1, "is in a version")
    command = result.err.partition("reports_v2 (idle): trio-extreme ")[2].splitlines()[0]
    assert run(command.replace("DSN", dsn)).code == 0
    names = [shop.model.query(f"SELECT name FROM reports_v{n}.trio_extreme_checkpoints") for n in "12"]  # noqa: S608 - ours
    assert names == [[("totals",)], [("revenue",)]]


# --- move


@only(protocol="grpc", database="postgres")
def test_a_moved_listener_has_its_partitions_and_dead_letters(shop, database):
    schema = 'Blue "100%" {sky}'
    park_order_2(shop, database)
    act(shop, f"move mailer '{schema}'").assert_fails(1, "has no schema")
    act(shop, "move mailer public").assert_fails(1, "is already in the schema 'public'")
    shop.model.query('CREATE SCHEMA "Blue ""100%"" {sky}"')
    assert act(shop, f"move mailer '{schema}'").json() == {"listener": "mailer", "result": "moved", "entries": 1}
    assert [name for name, _ in shop.checkpoints() if "mailer" in name] == []
    assert dead_letters(shop) == [("totals", "order-2")]
    shop.bad = set()
    shop.order(4)
    with running(shop, "mailer", checkpoints=shop.model.store(schema=schema)):
        wait_until(lambda: sorted(shop.sent) == [1, 2, 3, 4])


@only(protocol="grpc", database="postgres")
def test_a_move_overwrites_nothing_and_its_remedy_works(shop, dsn):
    blue = shop.model.store(schema="blue")
    shop.order(1)
    shop.work("mailer", checkpoints=blue)
    shop.order(2)
    shop.work("mailer", start=START)
    with running(shop, "mailer"):
        act(shop, "move mailer blue").assert_fails(1, "is running")
    shop.sent.clear()
    result = act(shop, "move mailer blue")
    result.assert_fails(1, "another listener 'mailer'")
    removal = result.err.partition("Try: trio-extreme ")[2].partition(",")[0]
    assert run(removal.replace("DSN", dsn).replace("remove", "remove --yes")).code == 0
    assert act(shop, "move mailer blue").code == 0
    shop.order(3)
    shop.work("mailer", checkpoints=blue)
    assert shop.sent == [3]


# --- rewind


@only(database="sqlite")
def test_a_listener_that_was_behind_or_has_continued_is_not_rewound(shop):
    shop.order(1)
    shop.work("mailer")
    shop.lose_orders([2], "totals", start=START)
    shop.order(3)
    for _ in range(2):
        before = shop.checkpoints()
        assert (rewind(shop).json()["result"], shop.checkpoints()) == ("unchanged", before)
        shop.work("mailer")
    assert shop.sent == [1, 2, 3]


@only(protocol="grpc", database="postgres")
def test_a_partition_that_was_behind_skips_nothing(shop):
    shop.stream = "$ce-order"
    shop.options = {"partitions": 2}
    shop.lose_orders(range(1, 9), "mailer")
    # As if one partition had been stuck at its first event. Its event reference is a lost event of the other partition.
    behind = f"regexp_replace(checkpoint, ': .*', ': -1@$ce-order;9={uuid4()}')"
    shop.model.query(f"UPDATE trio_extreme_checkpoints SET checkpoint = {behind} WHERE name = 'mailer'")  # noqa: S608 - ours
    shop.order(10, 11, 12)
    assert rewind(shop).code == 0
    assert [re.search(": (.+?)@", text)[1] for _, text in shop.checkpoints()] == ["-1", "7"]
    shop.sent.clear()
    shop.work("mailer")
    assert {10, 11, 12} < set(shop.sent) < {*range(1, 9), 10, 11, 12}


@only(protocol="grpc")
def test_only_the_dead_letters_of_lost_events_are_removed(shop):
    shop.options = {"on_error": DeadLetter()}
    shop.bad = {2, 98}
    shop.lose_orders([1, 2])
    assert rewind(shop).json()["entries"] == 1
    assert dead_letters(shop) == [("mailer", "order-2"), ("totals", "order-2"), ("totals", "order-98")]
    shop.bad = set()
    shop.order(3)
    with running(shop, "mailer"):
        wait_until(lambda: sorted(shop.sent) == [1, 2, 3, 99])


@only(database="sqlite")
def test_an_old_event_that_is_linked_after_the_restore_is_not_handled_again(shop):
    shop.stream = "$ce-order"
    shop.order(1)
    assert run("projection disable $by_category --url", shop.url).code == 0
    shop.order(2)
    shop.take_snapshot()
    assert run("projection enable $by_category --url", shop.url).code == 0
    shop.order(99)
    shop.work("mailer")
    shop.restore_snapshot()
    assert run("projection enable $by_category --url", shop.url).code == 0
    settle(shop.server)
    assert rewind(shop).code == 0
    shop.order(3)
    shop.work("mailer")
    assert shop.sent == [1, 2, 99, 3]


@only(database="sqlite", protocol="tcp")
def test_a_new_link_to_an_old_event_is_handled(shop):
    def link(*numbers):
        shop.server.append("chosen", *[NewEvent("$>", b"0@order-%d" % number) for number in numbers])

    shop.stream = "chosen"
    shop.order(1, 2, 3)
    link(1)
    shop.take_snapshot()
    link(2)
    shop.work("mailer")
    shop.restore_snapshot()
    link(3)
    assert rewind(shop).code == 0
    shop.work("mailer")
    assert shop.sent == [1, 2, 3]


@only(database="sqlite")
@pytest.mark.parametrize("stream", [ALL, "order-1"])
def test_a_time_that_is_known_to_be_wrong_changes_nothing(shop, stream):
    shop.stream = stream
    shop.lose_orders([1], "mailer")
    before = shop.checkpoints()
    rewind(shop, time_ago(2 * HOUR)).assert_fails(1, "has no event from before that time")
    rewind(shop, time_ago(-HOUR)).assert_fails(2, "is in the future")
    shop.order(88, 89, 90)
    time.sleep(0.01)
    rewind(shop, time_ago(0, "%Y-%m-%dT%H:%M:%S.%f")).assert_fails(1, "pass a time before the start of the restored")
    assert shop.checkpoints() == before


@only(database="sqlite", protocol="grpc")
def test_the_previous_form_of_an_enum_member_is_not_set_back_to_the_start(shop):
    shop.order(1)
    rewound = run("listeners rewind 5@Streams.ORDERS", time_ago(HOUR / 2), "--url", shop.url)
    rewound.assert_fails(1, "replace Streams.ORDERS with")


@only(protocol="grpc")
@pytest.mark.usefixtures("_quick_statuses")
def test_a_listener_that_waits_continues_after_the_rewind(shop, database):
    shop.options = {"partitions": 2} if database == "postgres" else {}
    shop.lose_orders([1], "mailer")
    with running(shop, "mailer", on_ahead="wait"):
        wait_until(lambda: any(problem for (problem,) in run("listeners", *shop.store_option).values("problem")))
        shop.order(2)
        assert rewind(shop).json()["result"] == "rewound"
        wait_until(lambda: sorted(shop.sent) == [1, 2, 98, 99])


@pytest.fixture(params=["--sqlite shop.db", "--file mail.json"])
def store(request, shop):
    shop.stream = "order-1"
    shop.store_option = request.param.split()
    make = shop.model.store if "sqlite" in request.param else lambda: FileCheckpoints("mail.json")
    shop.lose_orders([1], "mailer", checkpoints=make())
    return make()


@only(protocol="grpc", database="sqlite")
def test_a_listener_that_holds_its_lock_is_not_rewound(shop, store):
    def rewind_in_thread():
        with InThread("", *shop.words_of("rewind"), "--yes") as command:
            return command.finish()

    async def rewind_beside_holder():
        async with store.stand_by("mailer") as try_hold:
            assert await try_hold()
            return await trio.to_thread.run_sync(rewind_in_thread)

    trio.run(rewind_beside_holder).assert_fails(1, "is running; nothing was changed")


@only(protocol="grpc", database="sqlite")
def test_a_rewind_shows_both_events_and_keeps_a_checkpoint_that_is_stored_meanwhile(shop, store):
    async def advance():
        async with store.hold("mailer"):
            await store.store("mailer", "3@order-1")

    shop.order(2)
    with InThread("", *shop.words_of("rewind"), terminal=True) as command:
        shown = command.wait_for("[y/N]")
        trio.run(advance)
        command.type("y\n")
        result = command.finish()
    assert "last event before the restore: order-1/0, written" in shown
    assert "first event after the restore: order-1/1, written" in shown
    assert (result.code, trio.run(store.load, "mailer")) == (1, "3@order-1")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--postgres dbname=shop rename a", "and its new name"),
        ("--postgres dbname=shop rename a ''", "and its new name"),
        ("--postgres dbname=shop rename a b\udcff", "not valid UTF-8"),
        ("--postgres dbname=shop rename a a", "differs from the old name"),
        ("--postgres dbname=shop rename a b", "add --yes"),
        ("--postgres dbname=shop rename a b --url esdb://host", "are for rewind"),
        ("--postgres dbname=shop move a b c", "and a schema"),
        ("--sqlite shop.db move a b", "SQLite has no schemas"),
        ("--postgres dbname=shop rewind a yesterday", "the time must look like"),
        ("--postgres dbname=shop rewind a 2025-01-06", "add --yes"),
        ("--postgres dbname=shop rewind a 2025-01-06 --yes", "pass --url"),
        ("--postgres dbname=shop --file shop.db rewind a 2025-01-06", "only one of"),
        ("--file nothing.json rewind a 2025-01-06", "there is no file"),
        ("rewind a 2025-01-06", "name the store"),
    ],
)
def test_wrong_usage_is_explained(words, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shop.db").touch()
    run(f"listeners {words}").assert_fails(2, message)
