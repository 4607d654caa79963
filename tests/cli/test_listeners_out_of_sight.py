"""`doctor` and `listeners` say what they cannot see: other schemas, and dead letters that the role may not read."""

import re

import pytest
import trio
from psycopg.sql import SQL, Identifier

from tests.cli.diagnosing import add_table, fail, warnings_of
from tests.cli.shell import run_on_terminal
from tests.support.bridge_apis import wait_until
from tests.support.page_views import view
from tests.support.postgres import PASSWORD, dsn, postgres, query
from trio_extreme import DeadLetter, NewEvent, PostgresCheckpoints, blocking, open_admin, open_connection
from trio_extreme.browsing import make_page
from trio_extreme.checkpoints.sql.statements import POSTGRES
from trio_extreme.embedded import open_node

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.postgres

NO_GRANT = "this role may not read the table trio_extreme_dead_letters"


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr("trio_extreme.cli.health._BETWEEN_LOOKS", 0)


def leave_dead_letter(server, store):
    server.append("loans", NewEvent("Lent"))
    with blocking.open_connection(server.admin_url) as conn:
        listener = blocking.Listener(conn, "loans", fail, checkpoints=store, name="board", on_error=DeadLetter())
        with blocking.run_listeners(listener) as running:
            running.settle()


# --- other schemas


@pytest.mark.parametrize("schema", ["second_version", "Blue", 'a "b", c\\d%s&é'])
def test_another_schema_is_named_with_an_option_that_checks_it(admin, server, dsn, schema, request):
    # The fixture cannot drop a schema whose name needs quotation marks.
    request.addfinalizer(lambda: query(dsn, SQL("DROP SCHEMA {} CASCADE").format(Identifier(schema))))
    add_table(dsn, "public")
    assert admin("doctor --strict --postgres", dsn).err == ""
    leave_dead_letter(server, PostgresCheckpoints(dsn, schema=schema))
    result = admin("doctor --strict --postgres", dsn)
    assert (result.code, warnings_of(result)) == (0, [])
    assert f"other schemas with a checkpoint table: {schema!r}." in result.err
    (option,) = re.findall(r"\?options=\S+", result.err)
    result = admin("doctor --strict --postgres", dsn + option)
    assert (result.code, warnings_of(result)) == (1, ["listener 'board' has no current status and has 1 dead letter"])
    assert "table: 'public'. To check one, add an option such as ?options=-csearch_path%3Dpublic " in result.err


@pytest.mark.parametrize(("has_table", "code"), [(True, 0), (False, 1)])
def test_each_command_names_the_schemas_with_or_without_a_table_on_the_search_path(admin, dsn, has_table, code):
    for schema in ["blue", "public"][: 1 + has_table]:
        add_table(dsn, schema)
    named = "with a checkpoint table: 'blue'."
    result = admin("doctor --strict --postgres", dsn)
    assert (result.code, result.err.count(named)) == (code, 1)
    admin("listeners --postgres", dsn).assert_fails(code, named)
    admin("listeners dead-letters board --postgres", dsn).assert_fails(1, named)


@pytest.mark.parametrize(
    ("count", "end"),
    [(10, "'t09'."), (11, "'t09' and 1 other."), pytest.param(100, "'t09' and 90 others.", marks=pytest.mark.long)],
)
def test_at_most_ten_schemas_are_named(cli, dsn, count, end):
    create = POSTGRES.create.format(table="trio_extreme_checkpoints")
    query(
        dsn,
        "; ".join([create, *(f"CREATE SCHEMA t{n:02} CREATE TABLE trio_extreme_checkpoints ()" for n in range(count))]),
    )
    query(dsn, "CREATE SCHEMA a_report CREATE VIEW trio_extreme_checkpoints AS SELECT 1")
    cli("listeners --postgres", dsn).assert_fails(0, "table: 't00', 't01', ", end)


# --- grants


@pytest.fixture
def watcher(server, dsn):
    """The address of a role that may use all tables except that of the dead letters, which has one row."""
    leave_dead_letter(server, PostgresCheckpoints(dsn))
    query(dsn, f"CREATE ROLE watcher LOGIN PASSWORD '{PASSWORD}'; GRANT ALL ON ALL TABLES IN SCHEMA public TO watcher")
    query(dsn, "REVOKE ALL ON trio_extreme_dead_letters FROM watcher")
    yield f"{dsn}?user=watcher"
    query(dsn, "DROP OWNED BY watcher; DROP ROLE watcher")


def test_doctor_warns_of_the_missing_grant_and_makes_its_other_checks(admin, dsn, watcher):
    add_table(dsn, "of_another_team")
    result = admin("doctor --postgres", watcher)
    unknown = f"it is unknown whether there are dead letters, because {NO_GRANT}"
    assert (result.code, warnings_of(result)) == (0, [unknown, "listener 'board' has no current status"])
    assert "'of_another_team'" in result.err
    query(dsn, "DELETE FROM trio_extreme_checkpoints")
    result = admin("doctor --strict --postgres", watcher)
    assert (result.code, warnings_of(result)) == (1, [unknown])
    query(dsn, "DROP TABLE trio_extreme_dead_letters")
    assert admin("doctor --strict --postgres", watcher).code == 0


def test_no_action_takes_the_dead_letters_for_none(cli, dsn, watcher):
    for words in "dead-letters board", "retry board", "discard board --all --yes", "remove board --yes":
        cli(f"listeners {words} --postgres", watcher).assert_fails(1, NO_GRANT, "Try: GRANT SELECT ON")
    assert query(dsn, "SELECT name FROM trio_extreme_checkpoints") == [("board",)]
    query(dsn, "GRANT SELECT ON trio_extreme_dead_letters TO watcher")
    assert cli("listeners dead-letters board --postgres", watcher).values("stream") == [("loans",)]


def test_the_list_and_the_page_show_the_count_as_unknown(cli, watcher):
    async def ask_page():
        async with (
            open_node(port=None) as node,
            open_connection(node.settings, connect=node.connect) as conn,
            open_admin(node.settings, connect=node.connect) as admin,
        ):
            return await view(make_page(conn, admin, PostgresCheckpoints(watcher)), "listeners")

    result = cli("listeners --postgres", watcher)
    assert (result.values("listener", "dead_letters"), NO_GRANT in result.err) == ([("board", None)], True)
    assert run_on_terminal("listeners --postgres", watcher).lines[1].split()[-2:] == ["-", "unknown"]
    page = trio.run(ask_page)
    assert ([each["dead_letters"] for each in page["partitions"]], page["failed"]) == ([None], [])


def test_a_listener_and_its_rebuild_need_no_grant(server, watcher):
    seen = []
    store = PostgresCheckpoints(watcher)
    with blocking.open_connection(server.admin_url) as conn:
        listener = blocking.Listener(
            conn, "loans", lambda event, db: seen.append(event), checkpoints=store, adds_to={"loans": []}
        )
        with blocking.run_listeners(listener):
            wait_until(lambda: len(seen) == 1)
            listener.rebuild(lambda db: None)
            wait_until(lambda: len(seen) == 2)
            assert listener.dead_letters() == []
