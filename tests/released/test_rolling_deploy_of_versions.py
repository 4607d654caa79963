"""Replicas of the previous release and of today's package run twenty read models, each with a version of its own.

Half of them have partitions. The command line of each release must see the replicas of both. 0.15 cannot
read today's checkpoints, so each release stops before the other starts.
"""

import json
import socket
import sys
from contextlib import suppress

import psycopg
import pytest
import trio

from tests.proxies.conftest import certificate
from tests.released.deployment import NEW, OLD, PATIENCE
from tests.released.programs import ROOT
from tests.released.replica import LISTENERS, own_version
from tests.support.postgres import dsn, pgbouncer
from tests.support.rolling_deploys import (
    PARTITIONED,
    each_route,
    old_package,
    postgres,
    replica_dsn,
    service,
    url,
    write_until_applied,
)

__all__ = ["certificate", "dsn", "old_package", "pgbouncer", "postgres", "replica_dsn", "service", "url"]

pytestmark = [pytest.mark.long, pytest.mark.postgres]

SCHEMAS = [own_version(name, "1").schema for name in LISTENERS]
MERGED = "merged"


async def start(service, release):
    replica = await service.start(release, version="1", has_own_versions=True)
    replica.schema = MERGED
    return replica


def are_published(service, *replicas):
    """Return whether each status table has one row for each of these replicas, and no other."""
    pids = sorted(replica.process.pid for replica in replicas)
    sql = "SELECT CAST(CAST(status AS json) ->> 'pid' AS integer) FROM {}.trio_extreme_replicas ORDER BY 1"
    with suppress(psycopg.errors.UndefinedTable):
        return all(service.column(sql.format(schema)) == pids for schema in SCHEMAS)
    return False


def has_sessions(service, replica, count):
    return len(service.column("SELECT pid FROM pg_stat_activity WHERE application_name = %s", replica.name)) == count


async def ask(package, dsn, command):
    """Return the lines that the command line of a package prints."""
    arguments = [sys.executable, "-m", "trio_extreme", command, "--postgres", dsn, "--json"]
    process = await trio.run_process(arguments, cwd=package, capture_stdout=True, capture_stderr=True, check=False)
    assert process.stdout, process.stderr
    return [json.loads(line) for line in process.stdout.splitlines()]


async def until_shown_live(package, dsn, listener, replicas):
    """Wait until a command line shows one live partition of a listener in each of these replicas."""
    dsn += f"?options=-csearch_path%3D{own_version(listener, '1').schema}"
    wanted = sorted(("live", f"{socket.gethostname()}:{replica.process.pid}") for replica in replicas)
    with trio.fail_after(PATIENCE):
        while True:
            lines = await ask(package, dsn, "listeners")
            if sorted((line["state"], line["replica"] or "") for line in lines) == wanted:
                return


@pytest.mark.parametrize("protocol", ["grpc"])
@each_route
async def test_both_releases_publish_their_statuses_through_a_deploy_and_a_rollback(service, dsn, old_package, route):
    active = await start(service, OLD)
    rows = " UNION ALL ".join(f"TABLE {schema}.applied" for schema in SCHEMAS)
    service.db.execute(f"CREATE SCHEMA {MERGED}; CREATE VIEW {MERGED}.applied AS {rows}")
    await write_until_applied(service, active, LISTENERS)

    for release in NEW, OLD:
        await service.stop(active)
        assert are_published(service)
        if release == OLD:
            service.remove_records(*SCHEMAS)
        active = await start(service, release)
        await write_until_applied(service, active, LISTENERS)
        second = await start(service, release)
        await write_until_applied(service, second, PARTITIONED)
        assert [name for name in LISTENERS if service.has_applied(second, [name])] == PARTITIONED
        await service.until(are_published, service, active, second)
        for package in old_package, ROOT:
            await until_shown_live(package, dsn, "defer", [active])
            await until_shown_live(package, dsn, "defer-partitions", [active, second])
            versions = await ask(package, dsn, "versions")
            assert {line["version"]: len(line["replicas"]) for line in versions} == dict.fromkeys(SCHEMAS, 2)
        # PgBouncer keeps the sessions of clients that have left.
        if release == NEW and route == "direct":
            await service.until(has_sessions, service, second, len(LISTENERS) + 1)
        await service.stop(second)
        assert are_published(service, active)

    await service.stop(active)
    assert are_published(service)
    assert service.is_complete(MERGED)
