"""`translate --versions` translates the versions of a read model. Without it, `translate` names them."""

import re
from functools import partial

import psycopg
import pytest

from tests.cli.moving.translating import shop, translate
from tests.support.postgres import dsn, postgres
from tests.support.versions import Shop, add_role, catch_up
from trio_extreme import blocking

__all__ = ["add_role", "dsn", "postgres", "shop", "translate"]

pytestmark = pytest.mark.postgres


@pytest.fixture
def target(start_server):
    return start_server()


def translated(shop):
    has_marker = "SELECT FROM {}.trio_extreme_checkpoints WHERE name = 'reports:moved'"
    return [schema for schema in shop.schemas() if shop.query(has_marker.format(schema))]


@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=str)
def test_after_the_remedy_every_version_continues_on_the_target(translate, shop, target, options):
    def build(number):
        catch_up(shop.listener(shop.store(number=number), **options))

    build("1")
    shop.order(2)
    build("2")
    result = translate("reports")
    result.assert_fails(1, "not translated: the checkpoints with these names in reports_v1, reports_v2")
    remedy = re.search("repeat the command with (.*)", result.err)[1].split()
    for _ in range(2):
        assert translate("reports", *remedy).values("version") == [("reports_v1",), ("reports_v2",)]
    assert shop.objects_in_public() == []
    with blocking.open_connection(target.admin_url) as shop.conn:
        shop.order(10)
        for number in "12":
            build(number)
            assert shop.count(f"reports_v{number}") == shop.fold()


def test_only_the_chosen_versions_and_the_table_on_the_search_path_are_translated(translate, shop):
    catch_up(shop.listener(shop.store_in("public")), shop.listener(shop.store_in("public"), name="mailer"))
    for name, number in [("reports", "1"), ("reports", "10"), ("reports_vat", "1")]:
        shop.build(name, number)
    result = translate("reports", "mailer")
    assert (result.json_lines()[0].keys(), translated(shop)) == ({"given", "checkpoint"}, [])
    assert "repeat the command with --versions reports_v --versions reports_vat_v\n" in result.err
    result = translate("--versions", "reports_v", "reports", "mailer")
    done = [("reports", None), ("mailer", None), ("reports", "reports_v1"), ("reports", "reports_v10")]
    assert (result.values("given", "version"), translated(shop)) == (done, ["reports_v1", "reports_v10"])
    assert "these names in reports_vat_v1. " in result.err


def test_a_version_on_the_search_path_is_translated_as_any_schema(translate, shop):
    shop.build()
    shop.build(number="2")
    result = translate("reports", dsn=f"{shop.dsn}?options=-csearch_path%3Dreports_v2")
    assert (result.code, translated(shop), "names in reports_v1. " in result.err) == (0, ["reports_v2"], True)


def test_versions_that_are_locked_or_unreadable_are_named_and_fail_nothing(translate, shop, add_role, monkeypatch):
    monkeypatch.setattr("trio_extreme.cli.moving.version_checkpoints._SEARCH_TIME", 2)
    service = add_role("service", is_service=True)
    shop.build("foreign")
    shop.build(dsn=service)
    catch_up(shop.listener(Shop(shop.conn, service).store_in("public")))
    with psycopg.connect(shop.dsn) as other:
        other.execute("LOCK reports_v1.trio_extreme_checkpoints")
        result = translate("reports", dsn=service)
    assert result.values("given") == [("reports",)]
    assert re.findall(r"not translated: (\w+), whose checkpoints cannot be", result.err) == ["foreign_v1", "reports_v1"]
    translate("--versions", "foreign_v", "reports", dsn=service).assert_fails(1, "permission denied")


def test_a_mistake_in_the_arguments_fails(translate, shop, admin):
    shop.build()
    translate("--versions", "report_v", "reports").assert_fails(1, "no version begins with 'report_v'")
    translate("--versions", "", "reports").assert_fails(2, "--versions needs")
    without_database = partial(admin, "translate eventstore://old eventstore://new --versions reports_v")
    without_database("1@orders").assert_fails(2, "--versions needs")
    assert translated(shop) == []
    result = translate("--versions", "reports_v", "reports", "reprots")
    assert (len(result.json_lines(1)), "checkpoint 'reprots'" in result.err) == (1, True)
