"""What a login passes to its driver for a list of hosts. Stand-ins replace the drivers, so nothing is contacted."""

import os
from types import SimpleNamespace

import psycopg
import pytest

from trio_extreme import PostgresCheckpoints
from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.drivers.hosts import Host, Route

TIMEOUT = 2.5


@pytest.fixture(autouse=True)
def no_variables(monkeypatch):
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)


@pytest.fixture
def given(monkeypatch):
    """A function that returns the parameters in a text. It sets those in capitals as environment variables."""

    def given(text):
        parameters = parse(text)
        for name in [name for name in parameters if name.isupper()]:
            monkeypatch.setenv(name, parameters.pop(name))
        return parameters

    return given


def parse(text):
    return dict(each.split("=") for each in text.split())


def new_route(first=None, *, is_only=False):
    return Route(TIMEOUT, first, is_only=is_only)


# --- psycopg and psycopg2


def log_in(parameters, host, port=5432, peer=""):
    """Return what the store remembers of a first login that libpq has ended at this server."""
    route = new_route()
    route.for_libpq(parameters)
    return route.find_host(SimpleNamespace(info=SimpleNamespace(host=host, port=port)), lambda: peer)


@pytest.mark.parametrize(("setting", "limit"), [("", "3"), ("connect_timeout=1", "1"), ("connect_timeout=0", "0")])
async def test_the_connect_timeout_of_a_connection_string_reaches_the_driver(monkeypatch, setting, limit):
    def refuse(**parameters):
        limits.append(str(parameters["connect_timeout"]))
        raise psycopg.OperationalError("connection refused")

    limits = []
    monkeypatch.setattr(psycopg, "connect", refuse)
    with pytest.raises(DatabaseUnavailable):
        await PostgresCheckpoints(f"host=a,b {setting}", timeout=TIMEOUT).load("people")
    assert limits == [limit]


@pytest.mark.parametrize("text", ["host=a,b", "hostaddr=192.0.2.1,192.0.2.2", "PGHOST=a,b"])
def test_the_timeout_of_the_store_limits_each_of_several_hosts(given, text):
    parameters = given(f"{text} load_balance_hosts=random")
    assert new_route().for_libpq(parameters) == parameters | {"connect_timeout": 3}


@pytest.mark.parametrize("limit", ["connect_timeout=9", "PGCONNECT_TIMEOUT=9", "service=shop", "PGSERVICE=shop"])
def test_a_limit_that_the_program_or_a_service_file_may_have_set_is_kept(given, limit):
    parameters = given(f"host=a,b {limit}")
    assert new_route().for_libpq(parameters) == parameters


@pytest.mark.parametrize(
    ("text", "server", "changes"),
    [
        ("host=a,b,c", ["b"], "host=b,a,c"),
        ("host=a,b port=1", ["b", 1], "host=b,a port=1,1"),
        ("host=a,a port=1,2", ["a", 2], "port=2,1"),
        ("host=a,a port=1,", ["a", 5432], "port=,1"),
        ("host=,b", ["b"], "host=b,"),
        ("host=a,b service=shop", ["b", 6432], "host=b,a"),
        ("PGHOST=a,b PGPORT=1,2", ["b", 2], "host=b,a port=2,1"),
        ("hostaddr=2001:db8::1,2001:db8:0::2", ["", 5432, "2001:db8::2"], "hostaddr=2001:db8:0::2,2001:db8::1"),
        ("hostaddr=192.0.2.1,192.0.2.2", ["192.0.2.2", 5432, "192.0.2.2"], "hostaddr=192.0.2.2,192.0.2.1"),
        ("host=a,a hostaddr=192.0.2.1,", ["a"], "hostaddr=,192.0.2.1"),
        ("host=a,b load_balance_hosts=random", ["b"], "host=b,a load_balance_hosts=disable"),
        ("host=a,b PGLOADBALANCEHOSTS=random", ["b"], "host=b,a load_balance_hosts=disable"),
    ],
)
def test_the_next_login_begins_at_the_host_that_has_accepted(given, text, server, changes):
    parameters = given(f"{text} connect_timeout=9")
    assert new_route(log_in(parameters, *server)).for_libpq(parameters) == parameters | parse(changes)


@pytest.mark.parametrize(
    "text",
    [
        "host=b",
        "host=a,b target_session_attrs=prefer-standby",
        "host=a,b PGTARGETSESSIONATTRS=prefer-standby",
        "PGHOST=a,b service=shop",
        "PGHOST=a,b PGSERVICE=shop",
    ],
)
def test_libpq_gets_the_parameters_unchanged_if_the_store_has_no_choice(given, text):
    parameters = given(text)
    assert log_in(parameters, "b") is None
    assert new_route(Host("b", "", "")).for_libpq(parameters) == parameters


@pytest.mark.parametrize(
    ("text", "only"), [("host=a,b port=1,2", "host=b port=2"), ("host=a,b port=1,", "host=b port=")]
)
def test_the_check_of_a_server_passes_only_its_host_and_port(given, text, only):
    parameters = given(text)
    host = log_in(parameters, "b", int(parse(only)["port"] or 5432))
    route = new_route(host, is_only=True)
    assert route.for_libpq(parameters) == parse(only)
    assert route.find_host(None, str) == host


@pytest.mark.parametrize("is_only", [False, True])
def test_a_host_that_has_left_the_list_is_not_tried(given, is_only):
    parameters = given("host=a,b load_balance_hosts=random")
    route = new_route(log_in(given("host=a,gone"), "gone"), is_only=is_only)
    assert route.for_libpq(parameters) == parameters | {"connect_timeout": 3}


# --- asyncpg


def attempts_of_asyncpg(route, parameters):
    """Return the parameters of each attempt of a login that no host answers, and the description of its failure."""

    def refuse(**attempt):
        attempts.append(attempt)
        raise ConnectionRefusedError(f"refusal {len(attempts)}")

    attempts = []
    with pytest.raises(ConnectionRefusedError) as caught:
        route.connect_asyncpg(refuse, parameters)
    return attempts, route.describe(caught.value)


@pytest.mark.parametrize(("port", "ports"), [([1, 2], [1, 2]), (("1", "2"), [1, 2]), (7, [7, 7])])
def test_asyncpg_gets_one_host_at_a_time_and_no_limit_for_the_last(port, ports):
    attempts, answers = attempts_of_asyncpg(new_route(), {"host": ["a", "b"], "port": port})
    assert attempts == [{"host": "a", "port": ports[0], "timeout": TIMEOUT}, {"host": "b", "port": ports[1]}]
    assert answers == f"host: 'a', port: '{ports[0]}': refusal 1; host: 'b', port: '{ports[1]}': refusal 2"


def test_asyncpg_keeps_the_programs_own_timeout():
    attempts, _ = attempts_of_asyncpg(new_route(), {"host": ["a", "b"], "port": 1, "timeout": 9})
    assert [attempt["timeout"] for attempt in attempts] == [9, 9]


def test_asyncpg_tries_no_other_host_after_an_error_that_is_not_the_hosts():
    def reject(host, **_):
        raise ValueError(host)

    with pytest.raises(ValueError, match="first"):
        new_route().connect_asyncpg(reject, {"host": ["first", "second"], "port": 1})


def test_the_next_login_of_asyncpg_begins_at_the_host_that_has_accepted():
    def connect(host, **_):
        if host != "b":
            raise ConnectionRefusedError

    parameters = {"host": ["a", "b", "c"], "port": 1}
    route = new_route()
    route.connect_asyncpg(connect, parameters)
    # A connection of asyncpg does not tell its host.
    attempts, _ = attempts_of_asyncpg(new_route(route.find_host(object(), str)), parameters)
    assert [attempt["host"] for attempt in attempts] == ["b", "a", "c"]


@pytest.mark.parametrize(
    "parameters",
    [
        {"host": "name", "port": 1},
        {"host": ["a"], "port": [1]},
        {"host": ["a", "b"]},
        {"host": ["a", "b"], "port": [1, 2, 3]},
        {"host": ["a", "b"], "port": 1, "target_session_attrs": "prefer-standby"},
    ],
    ids=["name", "one host", "no port", "more ports", "prefer-standby"],
)
def test_asyncpg_gets_the_parameters_unchanged_if_the_store_has_no_choice(parameters):
    assert attempts_of_asyncpg(new_route(), parameters) == ([parameters], "refusal 1")
