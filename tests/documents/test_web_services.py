"""The web services of the manual, with `sales.py` of docs/guides/read-models.md, in real servers with PostgreSQL."""

import re
import signal
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

from tests.documents.pages import PAGES, ROOT, find_page
from tests.documents.test_examples import examples_of, with_postgres
from tests.examples.processes import TIMEOUT, running, serving, url_of
from tests.support.postgres import dsn, postgres, query, silent_host
from tests.support.systems import refusing_port
from trio_extreme import NewEvent, blocking

__all__ = ["dsn", "postgres", "silent_host"]

PAGE = find_page("web-services")
# In the order of the programs on the page.
COMMANDS = {"asyncio": ["uvicorn", "web:app", "--fd", "{fd}"], "trio": ["web", "fd://{fd}"]}
NO_DEAD_LETTERS = ("on_error=DeadLetter(), ", "")
NO_VALIDATION = ("Query(pattern=", "Query(description=")


def programs_of(page):
    return [source for kind, source, _ in examples_of(page) if kind == "web"]


def program_for(library):
    return dict(zip(COMMANDS, programs_of(PAGE), strict=True))[library]


def test_each_web_service_has_a_command():
    # test_versions.py runs that of versioned-deploys.md.
    tested = {"web-services": len(COMMANDS), "versioned-deploys": 1}
    assert {page.stem: len(programs_of(page)) for page in PAGES if programs_of(page)} == tested


@pytest.fixture
def start(request, tmp_path, dsn, event_store_server):
    """A function that starts a replica with some changes to its code, and returns it with a client."""

    def start_replica(*changes):
        save_service(tmp_path, *changes, library=request.param)
        return stack.enter_context(serving(tmp_path, variables, *COMMANDS[request.param]))

    variables = {"TRIO_EXTREME_URL": url_of(event_store_server), "DATABASE_URL": dsn}
    with ExitStack() as stack:
        yield start_replica


def order(client, id):
    return client.post("/orders/ana", params={"item": "tea", "id": id})


@pytest.mark.postgres
@pytest.mark.parametrize("start", COMMANDS, indirect=True)
def test_two_replicas_count_each_order_once(start, event_store_server):
    first, to_first = start()
    assert order(to_first, "1").json() == 1
    second, to_second = start()
    assert [order(to_second, each).json() for each in "12"] == [1, 2]
    first.until(lambda: to_first.get("/sales").json() == [["tea", 2]])
    # uvicorn raises the signal again when it is done.
    assert first.terminate() in (0, -signal.SIGTERM)
    assert "Traceback" not in first.log

    event_store_server.call(lambda node: node.faults.restart(down=6))
    assert order(to_second, "3").status_code == 503
    second.until(lambda: order(to_second, "3").status_code == 200)
    second.until(lambda: to_second.get("/sales").json() == [["tea", 3]])


@pytest.mark.postgres
@pytest.mark.parametrize("start", COMMANDS, indirect=True)
def test_neither_bad_input_nor_a_bad_event_stops_the_service(start, event_store_server, dsn):
    replica, client = start()
    assert client.post("/orders/ana", params={"item": "\0", "id": "1"}).status_code == 422
    with blocking.open_connection(url_of(event_store_server)) as conn:
        conn.append("orders-ben", NewEvent("Unheard"))
    assert order(client, "2").json() == 1
    replica.until(lambda: client.get("/sales").json() == [["tea", 1]])
    assert query(dsn, "SELECT count(*) FROM trio_extreme_dead_letters") == [(1,)]


@pytest.mark.postgres
@pytest.mark.parametrize("start", COMMANDS, indirect=True)
def test_an_error_of_the_listener_ends_the_process(start, event_store_server):
    replica, client = start(NO_DEAD_LETTERS)
    assert order(client, "1").json() == 1
    with blocking.open_connection(url_of(event_store_server)) as conn:
        conn.append("orders-ben", NewEvent("Unheard"))
    assert replica.process.wait(TIMEOUT) != 0
    assert "UnknownEventType" in replica.log


@pytest.mark.postgres
@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
def test_a_command_that_ends_the_listener_is_still_answered(start):
    replica, client = start(NO_DEAD_LETTERS, NO_VALIDATION)
    assert order(client, "1").json() == 1
    assert client.post("/orders/ana", params={"item": "\0", "id": "2"}).json() == 2
    assert replica.process.wait(TIMEOUT) != 0


def save_example(name, folder):
    examples = [*examples_of(PAGE), *examples_of(find_page("testing"))]
    (source,) = [source for _, source, saved_as in examples if saved_as == name]
    (folder / name).write_text(source, "utf-8")


def run_the_manuals_tests(name, folder, variables, *options, code=0, outcome="2 passed"):
    save_example(name, folder)
    with running(folder, variables, "pytest", "-p", "no:cacheprovider", *options, name) as tests:
        assert tests.process.wait(TIMEOUT) == code, tests.log
    assert outcome in tests.log


def save_service(folder, *changes, library="asyncio"):
    """Save the service with its `conftest.py`. Each change is a text and its replacement."""
    sources = {
        "sales.py": with_postgres(ROOT / "docs/guides/read-models.md")[0],
        "web.py": program_for(library),
    }
    for old, new in changes:
        assert any(old in source for source in sources.values())
        sources = {name: source.replace(old, new) for name, source in sources.items()}
    for name, source in sources.items():
        (folder / name).write_text(source, "utf-8")
    save_example("conftest.py", folder)


SOON = ("start_timeout=30", "start_timeout=1")


@pytest.mark.postgres
def test_the_service_for_asyncio_is_started_by_one_test_after_another_in_each_run(tmp_path, dsn):
    save_service(tmp_path)
    for _ in range(2):
        run_the_manuals_tests("test_web.py", tmp_path, {"DATABASE_URL": dsn})
    assert query(dsn, "SELECT FROM pg_database WHERE starts_with(datname, 'test')") == []
    assert query(dsn, "SELECT to_regclass('sales')") == [(None,)]


@pytest.mark.postgres
def test_a_typo_in_a_handler_is_an_ordinary_failure_of_its_tests(tmp_path, dsn):
    save_service(tmp_path, ("event.body.item", "event.body.iten"))
    run_the_manuals_tests("test_web.py", tmp_path, {"DATABASE_URL": dsn}, "-x", code=1, outcome="no attribute 'iten'")


@pytest.mark.postgres
def test_without_its_database_the_service_ends_and_its_tests_fail(tmp_path, event_store_server, dsn):
    save_service(tmp_path, SOON)
    with refusing_port() as port:
        variables = {"DATABASE_URL": f"postgresql://shop@127.0.0.1:{port}/shop"}
        # The database goes away after `conftest.py` has created it.
        with (tmp_path / "conftest.py").open("a", encoding="utf-8") as conftest:
            conftest.write(f"    os.environ.update({variables!r})\n")
        outcome = "waits for its database"
        run_the_manuals_tests("test_web.py", tmp_path, {"DATABASE_URL": dsn}, "-x", code=1, outcome=outcome)
        variables["TRIO_EXTREME_URL"] = url_of(event_store_server)
        with running(tmp_path, variables, "uvicorn", "web:app", "--port", "0") as service:
            assert service.process.wait(TIMEOUT) != 0
    assert "(start_timeout): listener 'sales' waits for its database" in service.log


@pytest.mark.postgres
def test_the_service_starts_after_a_failover_while_the_first_host_is_silent(
    tmp_path, dsn, silent_host, event_store_server
):
    page = (ROOT / "docs/operations/postgres.md").read_text("utf-8")
    (options,) = re.findall(r"\?host=db1,db2&port=5432,5432(&.+)'", page)
    first = silent_host()
    second = urlsplit(dsn)
    hosts = f"host=127.0.0.1,127.0.0.1&port={first.port},{second.port}"
    variables = {
        "TRIO_EXTREME_URL": url_of(event_store_server),
        "DATABASE_URL": f"postgresql://{second.username}:{second.password}@{second.path}?{hosts}{options}",
    }
    # With this `timeout`, only the manual's `connect_timeout` leaves the first host before `start_timeout`.
    save_service(
        tmp_path,
        ("setup=SETUP)\n    options", "setup=SETUP, timeout=60)\n    options"),
    )
    with serving(tmp_path, variables, *COMMANDS["asyncio"]) as (replica, client):
        replica.until(lambda: "Application startup complete" in replica.log)
        assert first.count_logins() > 0
        assert order(client, "1").json() == 1
        replica.until(lambda: client.get("/sales").json() == [["tea", 1]])


@pytest.mark.long
def test_the_tests_for_pytest_asyncio_pass(tmp_path):
    options = ["-Werror", "-oasyncio_default_fixture_loop_scope=function"]
    for _ in range(2):
        run_the_manuals_tests("test_appends.py", tmp_path, {}, *options)
