"""Connection strings, credentials, timeouts and outages, with both clients."""

import asyncio
from contextlib import contextmanager

import kurrentdbclient
import pytest
from kurrentdbclient import AsyncKurrentDBClient, KurrentDBClient, StreamState, exceptions
from kurrentdbclient.connection_spec import ConnectionSpec

from tests.clients.porting.guide import find_row
from tests.clients.porting.outcomes import PATIENCE, Raised, failure, labels
from trio_extreme import (
    ConnectFailed,
    Credentials,
    NewEvent,
    OperationTimedOut,
    OutcomeUnknown,
    Settings,
    aio,
    blocking,
)
from trio_extreme.testing import serve_event_store

pytestmark = pytest.mark.slow

UNUSED_ADDRESS = "kurrentdb://admin:changeit@127.0.0.1:2113"
"""For the tests that only parse a URL."""


def their_read(url):
    with KurrentDBClient(url) as official:
        official.get_current_version("order-1")


def our_read(url):
    with blocking.open_connection(Settings.from_url(url, first_attempts=1)) as conn:
        conn.last_number("order-1")


@contextmanager
def paused(server, seconds=None):
    server.call(lambda node: node.faults.pause(seconds))
    try:
        yield
    finally:
        server.call(lambda node: node.faults.resume())


# --- connection strings


def test_schemes(url):
    for scheme in ("kurrentdb", "kdb", "esdb", "kurrentdb+discover"):
        address = url.replace("kurrentdb", scheme, 1)
        their_read(address)
        our_read(address)


def test_the_units_of_the_other_options():
    url = f"{UNUSED_ADDRESS}?keepAliveInterval=9000&keepAliveTimeout=8000&discoveryInterval=700&gossipTimeout=3"
    theirs = ConnectionSpec(url).options
    ours = Settings.from_url(url)
    assert ours.heartbeat_interval == theirs.keep_alive_interval / 1000
    assert ours.heartbeat_timeout == theirs.keep_alive_timeout / 1000
    assert ours.reconnect_delay == theirs.discovery_interval / 1000
    assert ours.gossip_timeout == theirs.gossip_timeout


def test_the_unit_of_the_deadline():
    row = find_row("defaultDeadline=10")
    url = f"{UNUSED_ADDRESS}?"
    with pytest.warns(UserWarning, match="milliseconds"):
        ours = Settings.from_url(url + row.subject)
    row.check(
        theirs=ConnectionSpec(url + row.subject).options.default_deadline,
        ours=ours.operation_timeout,
        remedied=Settings.from_url(url + row.remedies[0]).operation_timeout,
    )
    assert Settings.from_url(url).operation_timeout == 30


def test_an_untrusted_certificate(url):
    row = find_row("tlsVerifyCert=false")
    without_ca, _, _ = url.partition("?")
    row.check(
        theirs=failure(their_read, f"{without_ca}?{row.subject}"),
        ours=failure(our_read, f"{without_ca}?{row.subject}"),
        remedied=failure(our_read, f"{without_ca}?{row.remedies[0]}"),
    )


def test_a_password_without_tls(version):
    row = find_row("tls=false")
    with serve_event_store(version=version, insecure=False) as server:
        address = f"127.0.0.1:{server.settings.http_port}"
        url = f"kurrentdb://admin:changeit@{address}?tls=false"
        # The node denies anonymous reads, so a read succeeds only if the password was sent.
        row.check(
            theirs=failure(their_read, url),
            ours=failure(our_read, url),
            remedied=failure(our_read, row.remedies[0].replace("host:2113", address)),
        )


def test_a_percent_sign_in_a_password(url):
    literal = url.replace("admin:changeit", "shop:a%41b")
    their_read(literal)
    assert failure(our_read, literal)
    our_read(literal.replace("%", "%25"))


# --- credentials


@pytest.mark.parametrize("login", [("admin", "changeit"), ("admin", "wrong"), ("shop", "a%41b")], ids="-".join)
def test_credentials_of_a_call(official, conn, login):
    theirs = failure(lambda: list(official.read_all(credentials=official.construct_call_credentials(*login))))
    assert failure(lambda: list(conn.read_all(credentials=Credentials(*login)))) == theirs


def test_a_subscription_is_denied_only_in_the_loop(official, conn):
    theirs = failure(official.subscribe_to_all, credentials=official.construct_call_credentials("shop", "a%41b"))
    assert isinstance(theirs.error, exceptions.AccessDeniedError)
    with blocking.fail_after(PATIENCE), conn.subscribe_all(credentials=Credentials("shop", "a%41b")) as events:
        assert failure(next, events) == theirs


# --- timeouts and outages


def test_only_our_deadline_limits_reads(server, store, url):
    stream = store.new_stream("plain")
    with KurrentDBClient(f"{url}&defaultDeadline=1") as official, paused(server, 1.5):
        assert len(official.get_stream(stream)) == 3
    with blocking.open_connection(f"{url}&defaultDeadline=1000") as conn, paused(server):
        assert isinstance(failure(list, conn.read_stream(stream)).error, OperationTimedOut)


def test_an_append_without_an_answer(server, official, url):
    event = kurrentdbclient.NewEvent("E", b"{}")
    official.get_current_version("order-1")
    with blocking.open_connection(f"{url}&defaultDeadline=1000") as conn, paused(server):
        ours = failure(conn.append, "order-1", NewEvent("E"))
        theirs = failure(official.append_event, "order-1", event=event, current_version=StreamState.ANY, timeout=0.1)
    assert ours == theirs
    assert isinstance(ours.error, OutcomeUnknown)
    assert not isinstance(ours.error, TimeoutError)


def test_only_our_subscription_survives_a_restart(server, official, conn):
    theirs = official.subscribe_to_stream("order-1", timeout=PATIENCE)
    with blocking.fail_after(PATIENCE), theirs, conn.subscribe("order-1") as ours:
        conn.append("order-1", NewEvent("Before"))
        assert next(ours).type == next(theirs).type
        server.call(lambda node: node.faults.restart(0.2))
        assert isinstance(failure(next, theirs), Raised)
        conn.append("order-1", NewEvent("After"))
        assert next(ours).type == "After"


def test_only_our_opening_needs_the_server(server, url):
    server.call(lambda node: node.faults.kill())
    KurrentDBClient(url).close()
    with pytest.raises(ConnectFailed), blocking.open_connection(Settings.from_url(url, first_attempts=1)):
        pass


def test_asyncio(store, url):
    stream = store.new_stream("plain")

    async def compare():
        async with AsyncKurrentDBClient(url) as official, aio.open_connection(url) as conn:
            ours = [event async for event in conn.read_stream(stream)]
            assert labels(ours) == labels(await official.get_stream(stream))

    asyncio.run(compare())
