"""`listeners`, `doctor` and the page of `browse` find the listeners of versions."""

import json
import re
import shlex

import psycopg
import pytest
import trio
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from tests.support.postgres import dsn, postgres
from tests.support.versions import Shop, add_role, catch_up, fail_to_add
from trio_extreme import PostgresCheckpoints, blocking, open_admin, open_connection
from trio_extreme.browsing import make_page
from trio_extreme.net.http import Request

__all__ = ["add_role", "dsn", "postgres"]

pytestmark = pytest.mark.postgres


@pytest.fixture
def shop(server, dsn):
    with blocking.open_connection(server.admin_url) as conn:
        shop = Shop(conn, dsn)
        shop.order(2)
        yield shop


@pytest.fixture(params=[False, True], ids=["alone", "with a mailer"])
def mailers(request, shop):
    """The listeners on the search path. Without any, the path has no table of checkpoints."""
    if request.param:
        catch_up(shop.listener(shop.store_in("public"), name="mailer"))
    return ["mailer"] * request.param


@pytest.fixture
def show_page(server):
    async def show(dsn):
        async with open_connection(server.admin_url) as conn, open_admin(server.admin_url) as admin:
            page = make_page(conn, admin, PostgresCheckpoints(dsn))
            response = await page(Request("GET", "/web/view/listeners", (("host", "localhost"),)))
            return json.loads(response.body)

    return lambda dsn: trio.run(show, dsn)


def commands_in(result, dsn):
    lines = re.findall(r"trio-extreme (listeners .*)", result.err)
    return [[word.replace("DSN", dsn) for word in shlex.split(line)] for line in lines]


def letters_in(shop, number):
    return len(shop.query(f"TABLE reports_v{number}.trio_extreme_dead_letters"))


@pytest.mark.usefixtures("mailers")
def test_listing_uses_the_only_running_version_with_that_listener(cli, shop, dsn):
    shop.build()
    with shop.replica("archive"), shop.replica(number="2", handle=fail_to_add):
        result = cli("listeners dead-letters reports --postgres", dsn)
        assert result.values("stream", "error") == [("orders-0", "KeyError"), ("orders-1", "KeyError")]
        assert set(re.findall(r"\w+_v\d", result.err)) == {"reports_v2"}
        cli("listeners dead-letters report --postgres", dsn).assert_fails(1, "has no ")


@pytest.mark.parametrize(
    "spell",
    [str, "{}?sslmode=disable".format, lambda dsn: make_conninfo(**conninfo_to_dict(dsn))],
    ids=["url", "url with a parameter", "pairs"],
)
def test_with_two_running_versions_or_none_each_gets_a_command(cli, shop, dsn, spell):
    def follow():
        result = cli("listeners dead-letters reports --postgres", spell(dsn))
        result.assert_fails(1)
        return [len(cli("", *command).json_lines()) for command in commands_in(result, spell(dsn))]

    with shop.replica(), shop.replica(number="2", handle=fail_to_add):
        assert follow() == [0, 2]
    assert follow() == [0, 2]


@pytest.mark.usefixtures("mailers")
@pytest.mark.parametrize(
    ("action", "entries", "left"),
    [
        ("retry reports", 2, 2),
        ("discard reports orders-1/0 --yes", 1, 1),
        ("discard reports --all --yes", 2, 0),
        ("remove reports --yes", 2, 0),
    ],
)
def test_a_change_needs_the_printed_command(cli, shop, dsn, *, action, entries, left):
    with shop.replica(handle=fail_to_add):
        result = cli(f"listeners {action} --postgres", dsn)
    result.assert_fails(1, "nothing was changed")
    assert letters_in(shop, 1) == 2
    (command,) = commands_in(result, dsn)
    assert (cli("", *command).json()["entries"], letters_in(shop, 1)) == (entries, left)


def test_the_listener_from_before_versions_is_used_and_names_its_successor(cli, shop, dsn):
    catch_up(shop.listener(shop.store_in("public")))
    with shop.replica(handle=fail_to_add):
        result = cli("listeners dead-letters reports --postgres", dsn)
        (command,) = commands_in(result, dsn)
        assert (result.json_lines(), len(cli("", *command).json_lines())) == ([], 2)
        result = cli("listeners remove reports --yes --postgres", dsn)
        assert (result.code, commands_in(result, dsn), letters_in(shop, 1)) == (0, [], 2)


def test_another_read_model_is_checked_but_does_not_count_as_running(admin, shop, dsn, monkeypatch):
    def doctor(prefix="order_v"):
        return admin("doctor --strict --postgres", dsn, "--versions", prefix)

    monkeypatch.setattr("trio_extreme.cli.health._BETWEEN_LOOKS", 0)
    with shop.replica("order_volume"):
        with shop.replica("order"):
            assert doctor().code == 0
        assert [doctor(prefix).code for prefix in ["order_v", "order", "order_volume_v"]] == [1, 0, 0]
    with shop.replica("order_volume", "2", fail_to_add):
        result = doctor()
    assert "no replica runs a version of the read model 'order'" in result.out
    assert "in schema 'order_volume_v2', listener 'order_volume' has 2 dead letters" in result.out


def test_the_page_shows_running_versions_and_names_the_other_schemas(show_page, shop, dsn, mailers):
    shop.build()
    catch_up(shop.listener(shop.store_in("tenant")))
    with shop.replica(number="2", handle=fail_to_add), shop.replica(number="3"):
        shown = show_page(dsn)
    rows = [(each["listener"], each.get("version"), each["dead_letters"]) for each in shown["partitions"]]
    assert rows == [*[(name, None, 0) for name in mailers], ("reports", "reports_v2", 2), ("reports", "reports_v3", 0)]
    assert [each["version"] for each in shown["failed"]] == ["reports_v2"] * 2
    assert shown["others"] == ["reports_v1", "tenant"]
    assert show_page(f"{dsn}?options=-csearch_path%3Dtenant")["partitions"][0]["listener"] == "reports"


def test_a_locked_or_forbidden_version_does_not_hide_the_others(show_page, shop, dsn, add_role):
    monitor = add_role("monitor")
    shop.build(number="1")
    shop.query("ALTER DEFAULT PRIVILEGES GRANT USAGE ON SCHEMAS TO monitor")
    shop.query("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO monitor")
    with shop.replica(number="2"), shop.replica(number="3"), psycopg.connect(dsn) as other:
        other.execute("LOCK reports_v3.trio_extreme_checkpoints")
        shown = show_page(monitor)
    assert [each["version"] for each in shown["partitions"]] == ["reports_v2"]
    assert shown["others"] == ["reports_v1", "reports_v3"]
