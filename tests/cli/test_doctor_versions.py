"""`doctor --versions` checks the versions of a read model that run, with one command line for all deploys."""

import re
from contextlib import ExitStack, contextmanager

import pytest
import trio

from tests.cli.diagnosing import add_table, fail, warnings_of
from tests.support.bridge_apis import wait_until
from tests.support.postgres import PASSWORD, dsn, postgres, query
from trio_extreme import DeadLetter, NewEvent, PostgresCheckpoints, blocking

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.postgres

NONE_RUNS = "no replica runs a version whose schema begins with 'reports_v'"
IDLE = "idle versions, which keep their data until you drop them: "


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr("trio_extreme.cli.health._BETWEEN_LOOKS", 0)


@pytest.fixture
def replica(server, dsn):
    """A context manager that runs a listener in a schema, from its first published status."""

    @contextmanager
    def run(schema, handle=lambda *_: None):
        store = PostgresCheckpoints(dsn, schema=schema)
        listener = blocking.Listener(
            conn, "loans", handle, checkpoints=store, on_error=DeadLetter(), adds_to={"loans": []}
        )
        table = f"{schema}.trio_extreme_replicas"
        with blocking.run_listeners(listener):
            listener.catch_up()
            wait_until(lambda: query(dsn, "SELECT to_regclass(%s)", [table])[0][0] and query(dsn, f"TABLE {table}"))
            yield

    server.append("loans", NewEvent("Lent"))
    with blocking.open_connection(server.admin_url) as conn:
        yield run


@pytest.fixture
def doctor(admin, dsn):
    return lambda *more, dsn=dsn: admin("doctor --strict --versions reports_v --postgres", dsn, *more)


def verdict(result):
    return result.code, warnings_of(result)


def test_one_command_follows_a_deploy_and_its_rollback(doctor, replica, admin, dsn):
    assert verdict(doctor()) == (1, [NONE_RUNS])
    with replica("reports_v1"):
        result = doctor()
        assert (result.code, result.err) == (0, "checked versions: 'reports_v1'\n")
        with replica("reports_v2", fail):
            result = doctor()
            assert verdict(result) == (1, ["in schema 'reports_v2', listener 'loans' has 1 dead letter"])
            (option,) = re.findall(r"see trio-extreme listeners --postgres 'DSN(.+?)'", result.out)
            assert admin("listeners --postgres", dsn + option).values("dead_letters") == [(1,)]
        result = doctor()
        assert (result.code, result.err) == (0, f"checked versions: 'reports_v1'\n{IDLE}'reports_v2'\n")
    result = doctor()
    assert verdict(result) == (1, [NONE_RUNS])
    assert f"{IDLE}'reports_v1', 'reports_v2'\n" in result.err


def test_the_search_path_and_each_prefix_are_checked_and_other_schemas_are_named(doctor, replica):
    with replica("public", fail), replica("reports_v1"), replica("stock_va1", fail), replica("tenant", fail):
        result = doctor("--versions", "stock_v")
    fault = "listener 'loans' has 1 dead letter"
    assert verdict(result) == (1, [fault, f"in schema 'stock_va1', {fault}"])
    assert "other schemas with a checkpoint table: 'tenant'." in result.err


def test_a_version_whose_replica_was_killed_is_idle_even_on_the_search_path(doctor, replica, dsn):
    with replica("reports_v1", fail):
        query(dsn, "CREATE TABLE saved AS TABLE reports_v1.trio_extreme_replicas")
    query(dsn, "INSERT INTO reports_v1.trio_extreme_replicas SELECT id, updated - 31, status FROM saved")
    with replica("reports_v2"):
        result = doctor(dsn=f"{dsn}?options=-csearch_path%3Dreports_v1")
    assert (result.code, result.err) == (0, f"checked versions: 'reports_v2'\n{IDLE}'reports_v1'\n")


@pytest.mark.parametrize(
    ("meanwhile", "expected"),
    [
        ("SELECT 1", (1, ["in schema 'reports_v1', listener 'loans' has no current status"])),
        ("DELETE FROM reports_v1.trio_extreme_replicas", (0, [])),
        ("DROP SCHEMA reports_v1 CASCADE", (0, [])),
    ],
)
def test_a_version_with_only_a_standby_is_a_fault_unless_it_ends(
    doctor, replica, dsn, monkeypatch, *, meanwhile, expected
):
    with replica("reports_v1"):
        query(dsn, "CREATE TABLE saved AS TABLE reports_v1.trio_extreme_replicas")
    waiting = "regexp_replace(status, 'live|catching up', 'waiting')"
    query(dsn, f"INSERT INTO reports_v1.trio_extreme_replicas SELECT id, updated, {waiting} FROM saved")  # noqa: S608 - ours
    monkeypatch.setattr(
        "trio_extreme.cli.health.wait_for_second_look", lambda _: trio.to_thread.run_sync(query, dsn, meanwhile)
    )
    with replica("reports_v2"):
        assert verdict(doctor()) == expected


def test_a_version_that_starts_before_the_second_look_is_found(doctor, replica, monkeypatch):
    wait = "trio_extreme.cli.doctor_versions.wait_for_second_look"
    with ExitStack() as stack:
        monkeypatch.setattr(wait, lambda _: trio.to_thread.run_sync(stack.enter_context, replica("reports_v1")))
        assert verdict(doctor()) == (0, [])


def test_a_version_that_the_role_may_not_read_is_not_taken_for_idle(doctor, replica, dsn, request):
    query(dsn, f"CREATE ROLE watcher LOGIN PASSWORD '{PASSWORD}'")
    request.addfinalizer(lambda: query(dsn, "DROP OWNED BY watcher; DROP ROLE watcher"))
    as_watcher = dsn.replace("tester", "watcher")
    with replica("reports_v1"):
        for grant in [
            "USAGE ON SCHEMA reports_v1",
            "SELECT ON reports_v1.trio_extreme_checkpoints",
            "SELECT ON ALL TABLES IN SCHEMA reports_v1",
        ]:
            result = doctor(dsn=as_watcher)
            (warning,) = warnings_of(result)
            assert warning.startswith("in schema 'reports_v1', it is unknown")
            assert (result.code, IDLE in result.err, PASSWORD in result.out) == (1, False, False)
            query(dsn, f"GRANT {grant} TO watcher")
        assert verdict(doctor(dsn=as_watcher)) == (0, [])


def test_a_version_that_has_never_published_a_status_is_idle(doctor, dsn):
    add_table(dsn, "reports_v1")
    assert f"{IDLE}'reports_v1'\n" in doctor().err


def test_it_needs_a_prefix_and_postgres(admin, dsn, tmp_path):
    (tmp_path / "db").touch()
    for arguments in [["reports_v"], ["reports_v", "--sqlite", tmp_path / "db"], ["", "--postgres", dsn]]:
        admin("doctor --versions", *arguments).assert_fails(2, "--versions needs a prefix")
