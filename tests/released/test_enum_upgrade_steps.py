"""Follows the steps of docs/upgrading.md for members of a `(str, Enum)` class, with data that 0.11.0 itself stores."""

import compileall
import json
import os
import sys

import pytest
import trio

from tests.released.enum_program import (
    PATIENCE,
    Names,
    create_projection,
    ensure_projection,
    listen,
    listen_in_schema_of_version,
    listen_until,
)
from tests.released.programs import ROOT, extract
from tests.support.helpers import new_events
from tests.support.postgres import dsn, postgres, query
from tests.support.upgrade_steps import code_in_step
from trio_extreme import open_admin, open_connection
from trio_extreme.embedded import open_node

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.long


class OldRelease:
    def __init__(self, folder):
        self._folder = folder

    async def run_module(self, *arguments):
        command = [sys.executable, "-m", *arguments]
        # Python looks in the current folder first, so the child finds that package and today's tests.
        env = os.environ | {"PYTHONPATH": str(ROOT)}
        with trio.fail_after(PATIENCE):
            done = await trio.run_process(command, cwd=self._folder, env=env, capture_stdout=True)
        return done.stdout

    async def call(self, function, **arguments):
        texts = {key: str(value) if isinstance(value, Names) else value for key, value in arguments.items()}
        await self.run_module(function.__module__, function.__name__, json.dumps(texts))


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    extract("0.11.0", ["trio_extreme"], folder)
    compileall.compile_dir(folder, quiet=2)
    return OldRelease(folder)


def url_of(node):
    return f"eventstore://admin:changeit@127.0.0.1:{node.port}?http_port={node.http_port}"


@pytest.fixture
async def url():
    """The address of a node without gRPC, which has four loans."""
    async with open_node(version="5.0", projections=True) as node:
        await lend_four(url_of(node))
        yield url_of(node)


async def lend_four(url):
    async with open_connection(url) as conn:
        await conn.append("loans", new_events(4))


def applied(dsn, schema="public"):
    return sorted(number for (number,) in query(dsn, f'SELECT number FROM "{schema}".applied'))  # noqa: S608 - our own


@pytest.mark.postgres
@pytest.mark.parametrize("argument", ["stream", "name"])
async def test_a_listener_keeps_its_member_for_the_upgrade_and_can_change_it_later(old, url, dsn, argument):
    await old.call(listen_until, url=url, dsn=dsn, checkpoint="3@%", **{argument: Names.LOANS})
    for value in Names.LOANS, "loans":
        await lend_four(url)
        await listen(url, dsn, **{argument: value})
    assert applied(dsn) == list(range(12))


@pytest.mark.postgres
async def test_a_rebuild_repairs_the_read_model_of_a_translated_checkpoint(old, url, dsn, tmp_path):
    backup = tmp_path / "backup.jsonl"
    await old.call(listen_until, url=url, dsn=dsn, checkpoint="3@Names.LOANS", stream=Names.LOANS)
    async with open_node(version="5.0") as node:
        target = url_of(node)
        backup.write_bytes(await old.run_module("trio_extreme", "export", "$all", "--url", url))
        await old.run_module("trio_extreme", "import", "--restore", "--url", target, backup)
        await old.run_module("trio_extreme", "translate", backup, target, "--partial", "--postgres", dsn, "loans")
        await listen(target, dsn, stream=Names.LOANS)
        assert applied(dsn) == [0, 0, 1, 1, 2, 2, 3, 3]
        await listen(target, dsn, stream=Names.LOANS, rebuild=True)
    assert applied(dsn) == [0, 1, 2, 3]


@pytest.mark.postgres
@pytest.mark.parametrize(("argument", "member"), [("stream", Names.LOANS), ("key_version", Names.V2)])
async def test_partitions_upgrade_unchanged_and_roll_back_with_the_value(old, url, dsn, argument, member):
    options = {"url": url, "dsn": dsn, "partitions": 2, argument: member}
    await old.call(listen_until, checkpoint="%Names.%", **options)
    await lend_four(url)
    await listen(**options)
    assert applied(dsn) == list(range(8))
    await lend_four(url)
    query(dsn, *[code for code in code_in_step("You go back to 0.15") if "split_part" in code])
    query(dsn, *[code for code in code_in_step("You go back to 0.14") if "regexp_replace" in code])
    await old.call(listen, **options | {argument: member.value})
    assert applied(dsn) == list(range(12))


@pytest.mark.parametrize("follows_step", [True, False])
async def test_one_projection_is_left_if_the_misnamed_one_is_deleted(old, url, follows_step):
    misnamed, *_ = code_in_step("as a projection's name")
    await old.call(create_projection, url=url)
    if follows_step:
        await old.run_module("trio_extreme", "projection", "delete", misnamed, "--yes", "--url", url)
    await ensure_projection(url)
    async with open_admin(url) as admin:
        names = {each.name for each in await admin.projections() if not each.name.startswith("$")}
    assert names == ({"totals"} if follows_step else {"totals", misnamed})


@pytest.mark.postgres
async def test_the_old_name_of_a_schema_keeps_its_tables(old, url, dsn):
    await old.call(listen_in_schema_of_version, url=url, dsn=dsn)
    await lend_four(url)
    await listen_in_schema_of_version(url, dsn)
    assert applied(dsn, "totals_v1") == list(range(8))
    assert applied(dsn, "Names.TOTALS_v1") == list(range(4))
    await listen(url, dsn, schema="Names.TOTALS_v1")
    assert applied(dsn, "Names.TOTALS_v1") == list(range(8))
