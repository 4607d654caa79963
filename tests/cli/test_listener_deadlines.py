"""`trio-extreme listeners` lists, fires and drops deadlines, and takes their index along."""

from shlex import quote

import pytest

from tests.cli.shell import run_on_terminal
from tests.support.loans import (
    DAY,
    HOUR,
    START,
    Planned,
    database,
    decide,
    describe,
    make_deadlines,
    make_loans,
)
from tests.support.postgres import dsn, postgres, query
from tests.support.systems import needs_terminal
from trio_extreme import CheckpointError, Filter, PostgresCheckpoints, SqliteCheckpoints, blocking

__all__ = ["database", "dsn", "postgres"]


def fail_if_bad(state, now):
    return [1 / 0] if "bad" in state else decide(state, now)


class Service:
    def __init__(self, conn, database, path):
        self.conn = conn
        self.store = PostgresCheckpoints(database) if database else SqliteCheckpoints(path)
        self.command = (
            f"listeners --postgres {quote(database)}" if database else f"listeners --sqlite {quote(str(path))}"
        )

    def deadlines(self, **options):
        loans = make_loans(self.conn, blocking)
        return make_deadlines(loans, self.store, blocking, now=lambda: START, decide=fail_if_bad, **options)

    def run(self, **options):
        """Return all deadlines that have fired."""
        with blocking.run_listeners(self.deadlines(**options)) as running:
            running.settle()
        return describe(self.conn.read_all(filter=Filter.by_type("Fired")))


@pytest.fixture
def service(server, database, tmp_path):
    with blocking.open_connection(server.admin_url) as conn:
        for loan, after in {"a": -9 * DAY, "b": -8 * DAY, "c": -7 * DAY, "bad": -HOUR, "next": HOUR}.items():
            make_loans(conn, blocking).decide(f"loan-{loan}", lambda _: [Planned(loan, START + after)])  # noqa: B023
        service = Service(conn, database, tmp_path / "loans.db")
        assert service.run() == []
        yield service


def test_deadlines_are_listed_fired_and_dropped(cli, service):
    listed = cli(f"{service.command} deadlines loans")
    assert listed.values("stream", "state", "due", "failures", "error") == [
        ("loan-bad", "failing", "2031-03-01T09:00:02Z", 1, "ZeroDivisionError"),
        ("loan-a", "held", "2031-02-20T09:00:00Z", 0, None),
        ("loan-b", "held", "2031-02-21T09:00:00Z", 0, None),
        ("loan-c", "held", "2031-02-22T09:00:00Z", 0, None),
        ("loan-next", "waiting", "2031-03-01T10:00:00Z", 0, None),
    ]
    cli(f"{service.command} fire loans loan-a loan-next --yes").assert_fails(1, "'loan-next'; nothing was changed")
    assert cli(f"{service.command} fire loans loan-b --yes").json() == {
        "listener": "loans",
        "result": "released",
        "entries": 1,
    }
    assert cli(f"{service.command} drop loans --all --yes").json()["entries"] == 2
    assert service.run() == ["b b"]
    assert cli(f"{service.command} deadlines loans held dropped").values("state") == [("dropped",)] * 2


@needs_terminal
@pytest.mark.parametrize("database", [None])
def test_a_terminal_gets_a_table_and_a_question(cli, service):
    assert "loan-bad   failing" in run_on_terminal(f"{service.command} deadlines loans").out
    assert run_on_terminal(f"{service.command} fire loans --all", typed="n\n").code != 0
    assert service.run() == []
    assert run_on_terminal(f"{service.command} fire loans --all", typed="y\n").code == 0
    assert service.run() == ["a a", "b b", "c c"]


@pytest.mark.parametrize("database", [None])
def test_mistakes_change_nothing(cli, service):
    for words, text in {
        "fire loans --yes": "either streams",
        "drop loans loan-a --all --yes": "either streams",
        "fire loans --all": "add --yes",
        "deadlines loans idle": "any of the states",
        "deadlines loans --all": "--all and --yes are for",
    }.items():
        cli(f"{service.command} {words}").assert_fails(2, text)
    cli(f"{service.command} deadlines other").assert_fails(1, "no listener 'other'")
    assert service.run() == []


def test_the_index_is_renamed_and_removed_with_its_listener(cli, service):
    cli(f"{service.command} drop loans loan-a --yes").json()
    before = service.deadlines().entries()
    cli(f"{service.command} rename loans returns --yes").json()
    assert service.run(name="returns") == []
    assert service.deadlines(name="returns").entries() == before
    cli(f"{service.command} remove returns --yes").json()
    for name in "loans", "returns":
        with pytest.raises(CheckpointError, match="has no deadlines"):
            service.deadlines(name=name).entries()


@pytest.mark.postgres
@pytest.mark.parametrize("database", ["postgres"], indirect=True)
def test_the_index_moves_to_another_schema(cli, service, database):
    before = service.deadlines().entries()
    query(database, "CREATE SCHEMA library")
    cli(f"{service.command} move loans library --yes").json()
    service.store = PostgresCheckpoints(database, schema="library")
    assert service.deadlines().entries() == before
