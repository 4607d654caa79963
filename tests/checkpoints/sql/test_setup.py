"""`setup` runs when its text is new, and `configure` on each connection. Both stores follow the same rules."""

# ruff: noqa: S608 - the statements are our own

import pytest
import trio

from tests.support.own_stores import SETUP, in_shops, shop
from trio_extreme import InvalidArgument

__all__ = ["shop"]

NOTE = f"{SETUP}; INSERT INTO notes VALUES ('setup')"
SEED = "CREATE TABLE IF NOT EXISTS total (n int); INSERT INTO total SELECT 0 WHERE NOT EXISTS (SELECT 1 FROM total)"


def running(shop, *statements):
    async def handle(event, db):
        for statement in statements:
            await shop.face.do(db.execute(statement.format(event.number)))

    return handle


async def deploy(shop, *statements, name="people", **scripts):
    """Start a process that handles one more event."""
    await shop.handle_all(1, running(shop, *statements), store=shop.store(**scripts), name=name, start=0)


def release(label):
    """Return a `setup` whose view tells which release has run last."""
    return f"{NOTE}; DROP VIEW IF EXISTS label; CREATE VIEW label AS SELECT '{label}' AS text"


def label_and_runs(shop):
    return shop.model.query("SELECT text FROM label")[0][0], len(shop.notes())


@in_shops()
async def test_an_insert_is_not_repeated_until_the_text_changes(shop):
    runs = []
    for setup in (NOTE, NOTE, f"{NOTE};", f"{NOTE};"):
        await deploy(shop, setup=setup)
        runs.append(len(shop.notes()))
    assert runs == [1, 1, 2, 2]


@in_shops(stores=["postgres"])
async def test_the_connections_of_partitions_repeat_only_configure(shop):
    store = shop.store(setup=NOTE, configure="SET shop.first = 100; CREATE TEMP TABLE own (n int)")
    handle = running(shop, "TABLE own", "INSERT INTO seen VALUES ({} + CAST(current_setting('shop.first') AS int))")
    await shop.handle_all(20, handle, store=store, partitions=4, key=lambda event: event.number)
    assert (shop.model.rows(), shop.notes()) == (list(range(100, 120)), ["setup"])


@in_shops(["trio"])
async def test_a_rollback_gets_its_views_back_once_for_all_listeners(shop):
    seen = []
    for label in ("old", "new", "old", "old", "new"):
        for name in ("first", "second"):
            await shop.store(setup=release(label)).load(name)
        seen.append(label_and_runs(shop))
    assert seen == [("old", 1), ("new", 2), ("old", 3), ("old", 3), ("new", 4)]


@in_shops(["trio"])
async def test_a_rollback_after_a_deploy_that_has_started_only_one_listener(shop):
    for label, name in [("old", "first"), ("old", "second"), ("new", "first"), ("old", "second"), ("old", "first")]:
        await shop.store(setup=release(label)).load(name)
    assert label_and_runs(shop) == ("old", 3)


@in_shops(["trio"])
async def test_an_old_replica_that_reconnects_during_a_deploy_leaves_the_new_views(shop):
    old, new = shop.store(setup=release("old")), shop.store(setup=release("new"))
    for store in (old, new, old, new, shop.store(setup=release("new")), old):
        await store.load("people")
    assert label_and_runs(shop) == ("new", 2)


@in_shops(["trio"])
async def test_twenty_stores_with_their_own_texts_share_a_schema(shop):
    for changed in (None, None, 7, 7):
        for number in range(20):
            setup = f"{SETUP}; INSERT INTO notes VALUES ('{number}'){';' * (number == changed)}"
            await shop.store(setup=setup).load(f"it's 100% \\ odd\n{number}")
    assert sorted(map(int, shop.notes())) == sorted([*range(20), 7])


@in_shops(["trio"])
async def test_a_script_without_setup_changes_nothing(shop):
    for setup in (NOTE, "", NOTE):
        await shop.store(setup=setup).load("people")
    assert shop.notes() == ["setup"]


@pytest.mark.parametrize("dropped", ["TABLE seen", "INDEX by_note"])
@in_shops(["trio"])
async def test_it_runs_again_after_a_drop(shop, dropped):
    setup = f"{NOTE}; CREATE INDEX IF NOT EXISTS by_note ON notes (note)"
    await deploy(shop, setup=setup)
    shop.model.query(f"DROP {dropped}")
    for _ in range(2):
        await deploy(shop, setup=setup)
    assert len(shop.notes()) == 2
    shop.model.query(f"DROP {dropped}")


@in_shops()
async def test_a_read_model_that_is_emptied_to_start_over_gets_its_seed_rows(shop):
    count = running(shop, "UPDATE total SET n = n + 1")
    await shop.handle_all(2, count, store=shop.store(setup=SEED))
    shop.model.query("DELETE FROM total")
    shop.model.query("DELETE FROM trio_extreme_checkpoints")
    await shop.handle_all(1, count, store=shop.store(setup=SEED))
    assert shop.model.query("SELECT n FROM total") == [(3,)]


@in_shops(["trio"])
async def test_a_seed_row_that_a_handler_has_deleted_stays_deleted(shop):
    for statement in ("DELETE FROM notes", "SELECT 1"):
        await deploy(shop, statement, setup=NOTE)
    assert shop.notes() == []


@in_shops(["trio"])
async def test_a_setup_that_has_failed_halfway_runs_again_as_a_whole(shop):
    setup = f"{NOTE}; SELECT * FROM later"
    with pytest.raises(InvalidArgument, match=r"setup: .*later"):
        await shop.store(setup=setup).load("people")
    shop.model.query("CREATE TABLE later (n int)")
    await shop.store(setup=setup).load("people")
    assert shop.notes() == ["setup"]


@in_shops(["trio"])
async def test_a_setup_with_its_own_transaction_runs_once(shop):
    for _ in range(2):
        await shop.store(setup=f"BEGIN; {NOTE}; COMMIT").load("people")
    assert shop.notes() == ["setup"]


@pytest.mark.parametrize("record", ["{", "[1]", '[{"checksum": 1}]'])
@in_shops(["trio"])
async def test_a_damaged_record_is_replaced(shop, record):
    await shop.store(setup=NOTE).load("people")
    text = f"'trio_extreme setup runs, format 1: {record}'"
    shop.model.query(
        f"COMMENT ON COLUMN trio_extreme_checkpoints.name IS {text}"
        if shop.is_postgres
        else f"UPDATE trio_extreme_setups SET record = {text}"
    )
    for _ in range(2):
        await shop.store(setup=NOTE).load("people")
    assert len(shop.notes()) == 2


@in_shops(["trio"], ["sqlite"])
async def test_the_record_does_not_grow_with_each_release(shop):
    sizes = []
    for number in range(30):
        await shop.store(setup=f"{SETUP} -- {number}").load("people")
        sizes += shop.model.query("SELECT length(record) FROM trio_extreme_setups")
    assert sizes[-1] == sizes[-5]


# --- configure


@in_shops()
async def test_configure_can_use_the_tables_of_a_new_or_changed_setup(shop):
    def scripts(column):
        view = f"CREATE TEMP VIEW own AS SELECT {column} AS number FROM wide"
        return {"configure": f"CREATE TEMP TABLE spare (n int); {view}", "setup": f"{SETUP}; {changes[column]}"}

    changes = {
        "one": "CREATE TABLE wide (one int); INSERT INTO wide VALUES (1)",
        "two": "ALTER TABLE wide ADD COLUMN two int DEFAULT 2",
    }
    for column in ("one", "one", "two", "two"):
        await deploy(shop, "INSERT INTO notes SELECT number FROM own", **scripts(column))
    assert shop.notes() == ["1", "1", "2", "2"]


@in_shops(["trio"])
async def test_setup_cannot_fill_a_temporary_table_of_configure(shop):
    store = shop.store(configure="CREATE TEMP TABLE rates (n int)", setup="INSERT INTO rates VALUES (1)")
    with pytest.raises(InvalidArgument, match=r"setup: .*rates"):
        await store.load("people")


@pytest.mark.parametrize("configure", ["SELEKT 1", "SELECT * FROM missing"])
@pytest.mark.parametrize("setup", ["", SETUP])
@in_shops(["trio"])
async def test_a_wrong_configure_is_named(shop, setup, configure):
    with pytest.raises(InvalidArgument, match=r"^configure: "):
        await shop.store(setup=setup, configure=configure).load("people")


@in_shops(["trio"])
async def test_configure_can_be_a_template_string(shop):
    name, value = "odd name", "it's"
    configure = t"CREATE TEMP VIEW {name:i} AS SELECT {value:l} AS note"
    await deploy(shop, 'INSERT INTO notes SELECT note FROM "odd name"', configure=configure)
    assert shop.notes() == [value]
    with pytest.raises(InvalidArgument, match=r"configure.*is a parameter"):
        shop.store(configure=t"SELECT {value}")
    with pytest.raises(InvalidArgument, match="configure must be a string or a template string, not a function"):
        shop.store(configure=lambda connection: None)


# --- a `setup` that changes its connection


async def follow_the_remedy(shop, statement, lacking, check):
    """Expect each start to fail before the first event, until the statement is in `configure`."""
    handle = running(shop, f"INSERT INTO notes {check}")
    for _ in range(2):
        with pytest.raises(InvalidArgument, match=f"would lack {lacking}.*from setup= to configure="):
            await shop.handle_all(1, handle, store=shop.store(setup=f"{SETUP}; {statement}"))
    for _ in range(2):
        await shop.handle_all(1, handle, store=shop.store(configure=statement))
    assert shop.notes() == ["7"] * 4


POSTGRES_CHANGES = [
    ("SET shop.tenant = 7", "the setting shop.tenant", "SELECT current_setting('shop.tenant')"),
    (
        "SELECT set_config('shop.tenant', '7', false)",
        "the setting shop.tenant",
        "SELECT current_setting('shop.tenant')",
    ),
    ("DO $$ BEGIN SET TIME ZONE 7; END $$", "the setting TimeZone", "SELECT extract(timezone_hour FROM now())"),
    ("SET lock_timeout = 100", "the setting lock_timeout", "SELECT 7 WHERE current_setting('lock_timeout') = '100ms'"),
    ("SET ROLE tester", "the setting role", "SELECT 7 WHERE current_setting('role') = 'tester'"),
    ("CREATE TEMP TABLE own AS SELECT 7", "the temporary table own", "TABLE own"),
    (
        "PREPARE own AS SELECT 7",
        "the statements that it prepares",
        "SELECT 7 FROM pg_prepared_statements WHERE from_sql",
    ),
    ("LOAD 'auto_explain'", "the library", "SELECT 7 FROM pg_settings WHERE name = 'auto_explain.log_format'"),
]
SQLITE_CHANGES = [
    ("PRAGMA foreign_keys = ON", "PRAGMA foreign_keys", "SELECT 7 * foreign_keys FROM pragma_foreign_keys"),
    ("pragma case_sensitive_like(1)", "PRAGMA case_sensitive_like", "SELECT 7 WHERE 'a' NOT LIKE 'A'"),
    ("CREATE TEMP TABLE own AS SELECT 7", "the temporary table own", "SELECT * FROM own"),
    ("ATTACH ':memory:' AS other", "the file", "SELECT 7 FROM pragma_database_list WHERE name = 'other'"),
]


@pytest.mark.parametrize("change", POSTGRES_CHANGES, ids=lambda change: change[0])
@in_shops(["trio"], ["postgres"])
async def test_a_change_of_a_session_in_postgres_is_rejected(shop, change):
    await follow_the_remedy(shop, *change)


@pytest.mark.parametrize("change", SQLITE_CHANGES, ids=lambda change: change[0])
@in_shops(["trio"], ["sqlite"])
async def test_a_change_of_a_connection_to_sqlite_is_rejected(shop, change):
    await follow_the_remedy(shop, *change)


@in_shops(["aio", "blocking"])
async def test_the_other_apis_reject_a_change_too(shop):
    await follow_the_remedy(shop, *(POSTGRES_CHANGES if shop.is_postgres else SQLITE_CHANGES)[0])


@in_shops(["trio"], ["postgres"])
async def test_a_setting_that_a_routine_of_a_migration_makes_is_rejected(shop):
    shop.model.query("CREATE FUNCTION log_in() RETURNS text LANGUAGE sql AS $$SELECT set_config('a.b', '7', false)$$")
    await follow_the_remedy(shop, "SELECT log_in()", "the setting a.b", "SELECT current_setting('a.b')")


@pytest.mark.parametrize(
    "statements",
    [
        "SET LOCAL lock_timeout = '3s'; SET LOCAL shop.tenant = 7; SET LOCAL ROLE tester; SET LOCAL search_path = ''",
        "SET ROLE tester; SET work_mem = '9MB'; RESET ROLE; RESET work_mem",
        "CREATE TEMP TABLE a (n int) ON COMMIT DROP; CREATE TEMP TABLE b (n int); DROP TABLE b",
        "PREPARE own AS SELECT 1; DEALLOCATE own",
        "CREATE FUNCTION f() RETURNS int LANGUAGE plpgsql SET plpgsql.check_asserts = on AS 'BEGIN RETURN 1; END'",
    ],
)
@in_shops(["trio"], ["postgres"])
async def test_a_change_that_ends_with_setup_is_accepted(shop, statements):
    for _ in range(2):
        await deploy(shop, setup=f"{NOTE}; {statements}")
    assert shop.notes() == ["setup"]


@in_shops(["trio"], ["sqlite"])
async def test_pragmas_of_the_file_are_accepted(shop):
    pragmas = "PRAGMA journal_mode = WAL; PRAGMA user_version = 3; SELECT * FROM pragma_table_info('seen')"
    for _ in range(2):
        await deploy(shop, setup=f"{NOTE}; {pragmas}; CREATE TEMP TABLE own (n); DROP TABLE own")
    assert (shop.notes(), shop.model.query("PRAGMA user_version")) == (["setup"], [(3,)])


@pytest.mark.parametrize(("pragma", "value"), [("journal_mode", "delete"), ("locking_mode", "exclusive")])
@in_shops(["trio"], ["sqlite"])
async def test_configure_can_change_a_mode_that_needs_the_whole_file(shop, pragma, value):
    async with shop.store(configure=f"PRAGMA {pragma} = {value}").begin("people") as db:
        assert await db.fetchall(f"PRAGMA {pragma}") == [(value,)]


@in_shops(["trio"], ["sqlite"])
async def test_listeners_that_start_together_on_one_file_run_it_once(shop):
    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(shop.store(setup=NOTE).load, str(number))
    assert shop.notes() == ["setup"]


@in_shops(["trio"], ["sqlite"])
async def test_a_new_listener_starts_while_another_one_writes(shop):
    async with shop.store(setup=NOTE).begin("people") as db:
        await db.execute("INSERT INTO seen VALUES (1)")
        with trio.fail_after(10):
            await shop.store(setup=NOTE).load("new")


@in_shops(["trio"], ["sqlite"])
async def test_a_rollback_in_the_setup_of_sqlite_is_rejected(shop):
    with pytest.raises(InvalidArgument, match="cannot have ROLLBACK"):
        await shop.store(setup=f"BEGIN; {NOTE}; ROLLBACK").load("people")
