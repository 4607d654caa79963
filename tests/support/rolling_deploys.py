"""Fixtures for replicas of two releases that share a database."""

import compileall
import ssl
from itertools import cycle

import psycopg
import pytest
import trio

from tests.released.deployment import LOG_LINE_PREFIX, Deployment
from tests.released.programs import extract, previous_release
from tests.released.replica import LISTENERS
from tests.support.postgres import query, running_postgres
from tests.support.real_proxies import haproxy_lines, run_haproxy
from trio_extreme import open_connection
from trio_extreme.embedded import open_node

PARTITIONED = [name for name, (_, options) in LISTENERS.items() if "partitions" in options]
STREAMS = [f"orders-{number}" for number in range(6)]
MAX_CONNECTIONS = 300
each_route = pytest.mark.parametrize("route", ["direct", "pgbouncer"])


@pytest.fixture(scope="module")
def postgres():
    """A server that has room for each session's second connection, and names the replicas in its log."""
    with running_postgres() as server:
        query(server.dsn, f"ALTER SYSTEM SET max_connections = {MAX_CONNECTIONS}")
        query(server.dsn, f"ALTER SYSTEM SET log_line_prefix = '{LOG_LINE_PREFIX}'")
        server.stop()
        server.start()
        yield server


@pytest.fixture
def replica_dsn(route, dsn, pgbouncer):
    if route == "direct":
        return dsn
    return pgbouncer("session", default_pool_size=MAX_CONNECTIONS, max_client_conn=MAX_CONNECTIONS)


@pytest.fixture(scope="module")
def old_package(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    extract(previous_release(), ["trio_extreme"], folder)
    compileall.compile_dir(folder, quiet=2)
    return folder


@pytest.fixture
async def url(protocol, certificate):
    """The address of a node with TLS. gRPC also passes through haproxy."""
    ca = certificate.with_name("ca.pem")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate)
    if protocol == "tcp":
        async with open_node(tls=context) as node:
            yield f"eventstores://admin:changeit@127.0.0.1:{node.port}?tls_ca_file={ca}"
    else:
        async with (
            open_node(version="26.1") as node,
            run_haproxy(certificate.parent, node.http_port, lines=haproxy_lines("to the proxy")) as proxy,
        ):
            yield proxy.url.replace("tls=false", f"tlsCaFile={ca}")


@pytest.fixture
async def service(url, postgres, replica_dsn, old_package, tmp_path):
    with psycopg.connect(postgres.dsn, autocommit=True) as db:
        async with open_connection(url) as conn:
            service = Deployment(
                conn, url, db, replica_dsn, postgres=postgres, old_package=old_package, folder=tmp_path
            )
            try:
                yield service
                service.assert_no_healthy_session_was_ended()
            finally:
                with trio.fail_after(60, shield=True):
                    for replica in service.running.copy():
                        await service.kill(replica)


async def keep_writing(service, done):
    streams = cycle(STREAMS)
    while not done.is_set():
        await service.write(next(streams))
        # Each event causes up to forty transactions, and a busy machine must keep up.
        await trio.sleep(1)


async def write_until_applied(service, replica, listeners):
    done = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_writing, service, done)
        await service.until(service.has_applied, replica, listeners)
        done.set()
    await service.until(service.is_complete, replica.schema)
