"""No password and no token appears in a log line, error, repr or traceback, however a connection fails."""

import logging
import traceback
from base64 import b64encode
from contextlib import contextmanager

import pytest
import trio

from tests.support.peer import Network, Peer
from tests.support.reports import leaks
from tests.support.scripted_nodes import HOSTILE, Names, Web, answer, gossip, not_master, refuse, refusing
from tests.support.tls import CA, STRANGER, client, listening, server
from trio_extreme import Credentials, NewEvent, Settings, TrioExtremeError, open_admin, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.wire.commands import Command

# Texts that appear nowhere else.
PASSWORD, TOKEN = "pa55-W0RD-zq", "t0ken-ZZ-4711"
MARKS = [PASSWORD, TOKEN, PASSWORD.encode().hex(), b64encode(f"admin:{PASSWORD}".encode()).decode()]
LOGIN = {"username": "admin", "password": PASSWORD}
BEARER = {"token": TOKEN}


class Record:
    """Everything that a program could print."""

    def __init__(self):
        self.texts: list[str] = []
        self.failures = 0
        self.leaks: list[str] = []

    def add(self, *things):
        for thing in things:
            self.texts += [str(thing), repr(thing)]

    @contextmanager
    def errors(self):
        try:
            yield
        except TrioExtremeError as error:
            self.failures += 1
            self.add(error, vars(error), *error.args, *getattr(error, "attempts", ()))
            self.texts += traceback.format_exception(error)
            self.leaks += leaks(error, MARKS)


@pytest.fixture
def record(caplog):
    found = Record()
    with caplog.at_level(logging.DEBUG):
        yield found
    # Not `caplog.text`, which at this point has only what was logged during the teardown.
    printed = "\n".join([*found.texts, *map(caplog.handler.format, caplog.get_records("call"))])
    assert [mark for mark in MARKS if mark in printed] == []
    assert found.leaks == []
    assert found.failures


async def fail(record, settings, connect):
    """Open a connection, and if that goes well, use it."""
    record.add(settings)
    with record.errors(), trio.fail_after(600):
        async with open_connection(settings, connect=connect) as conn:
            record.add(conn, conn._engine, conn._engine.requests, conn._engine._nodes, conn.statistics())
            changes = conn.changes()
            record.add(await anext(changes))
            await conn.append("orders", NewEvent("OrderPlaced"), credentials=Credentials("other", PASSWORD))


@pytest.mark.parametrize("login", [LOGIN, BEARER], ids=["password", "token"])
async def test_failures_of_a_single_node_hide_secrets(autojump_clock, record, nursery, login):
    settings = Settings(host="h", first_attempts=2, operation_timeout=3, **login)
    closing, garbage, silent = Peer(), Peer(), Peer()
    closing.handlers[Command.WRITE_EVENTS] = lambda _request: closing.hang_up()
    garbage.handlers[Command.WRITE_EVENTS] = lambda request: garbage.send(0x83, request.correlation, b"\xff" * 9)
    networks = [
        Network(OSError("refused")),
        Network(None),
        Network(refusing()),
        Network(refuse(Peer(), not_master("n2", 1113))),
        Network(refuse(Peer(), b"\xff")),
        Network(closing, OSError("refused")),
        Network(garbage, OSError("refused")),
        Network(silent),
        Network(Peer(mute=[Command.PING, Command.IDENTIFY_CLIENT])),
    ]
    for network in networks:
        await fail(record, settings, network.connect)
    for certificate in (CA.issue_cert("elsewhere"), STRANGER.issue_cert("h")):
        await fail(record, settings.replace(tls=client()), listening(server(certificate), nursery))
    assert record.failures == len(networks) + 2


@pytest.mark.parametrize("login", [LOGIN, BEARER], ids=["password", "token"])
async def test_failures_of_a_cluster_hide_secrets(autojump_clock, record, nursery, login):
    settings = Settings(nodes=["s"], first_attempts=2, operation_timeout=3, **login)
    for response, _ in HOSTILE.values():
        await fail(record, settings, Web(nursery, {"s": response}).connect)
    slave = answer(gossip(("Slave", "n1", 1113)))
    for node in (
        OSError("gone"),
        [refusing(), refusing()],
        [refuse(Peer(), not_master("n1", 1113)) for _ in range(99)],
    ):
        await fail(record, settings, Web(nursery, {"s": slave}, {"n1": node}).connect)
    trio.socket.set_custom_hostname_resolver(Names(OSError("no resolver"), ["10.0.0.1"]))
    await fail(record, Settings(cluster_dns="es", first_attempts=2, **login), Web(nursery, {}).connect)
    assert record.failures == len(HOSTILE) + 4


async def test_refused_credentials_stay_hidden(autojump_clock, record):
    async with open_node(port=None, version="3.9.4") as node:
        for login in (LOGIN, BEARER):
            await fail(record, Settings(host="h", first_attempts=1, **login), node.connect)
        with record.errors():
            async with open_admin(Settings(host="h", **LOGIN), connect=node.connect) as admin:
                record.add(admin)
                await admin.disable_user("nobody")
    assert record.failures == 3


def test_settings_and_their_errors_hide_secrets(record):
    for form in (
        f"redis://u:{PASSWORD}@h",
        f"eventstore://u:{PASSWORD}@h:x",
        f"eventstore://u:{PASSWORD}@h/path",
        f"eventstore://u:12?{PASSWORD}@h",
        f"eventstore://{PASSWORD}@[::1",
        f"eventstore+seeds://u:{PASSWORD}@h:x",
        f"eventstore+seeds://u:{PASSWORD}@,",
        f"eventstore+seeds://u:12,{PASSWORD}@h",
        f"eventstore+dns://u:{PASSWORD}@",
        f"eventstore://h?token={TOKEN}",
        f"ConnectTo=tcp://u:{PASSWORD}@h;Zzz=1",
        f"ConnectTo=tcp://u:{PASSWORD}@h:x",
        f"DefaultUserCredentials={PASSWORD}",
        f"GossipSeeds=u:{PASSWORD}@h",
        f"HeartbeatTimeout={PASSWORD}",
        f"Password={PASSWORD}",
    ):
        with record.errors():
            record.add(Settings.from_url(form))
    for variables in ({"TRIO_EXTREME_PASSWORD": PASSWORD}, {"TRIO_EXTREME_PASSWROD": PASSWORD}):
        with record.errors():
            record.add(Settings.from_env(variables))
    record.add(Settings(**LOGIN), Settings(nodes=["h"], **BEARER), Settings(**LOGIN).credentials)
    assert record.failures >= 15
