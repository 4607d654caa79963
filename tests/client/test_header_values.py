"""Values of the user that become headers: tokens, the name of the connection, and the host."""

import traceback

import pytest
import trio

from tests.support.http2_peer import Peer
from trio_extreme import Credentials, InvalidArgument, NewEvent, NotAuthenticated, Settings, open_admin, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.embedded.network.memory import memory_connection

pytestmark = pytest.mark.versions("20.10", "26.1", ids=["tcp", "grpc"])

EVENT = NewEvent("happened")
SECRET = "hidden-word"


@pytest.fixture
def tokens():
    return {"a.b.c": "admin"}


@pytest.fixture
async def node(version, tokens, autojump_clock):
    async with open_node(port=None, version=version, tokens=tokens) as node:
        yield node


def anonymous(node, **changes):
    return node.settings.replace(username="", password="", **changes)


@pytest.mark.parametrize("source", ["settings", "environment", "function", "call"])
async def test_white_space_around_a_token_is_removed(node, source):
    text = " a.b.c\r\n"

    async def get_credentials():
        return Credentials(token=text)

    changes = {
        "settings": {"token": text},
        "environment": {"token": Settings.from_env({"TRIO_EXTREME_TOKEN": text}).token},
        "function": {"get_credentials": get_credentials},
    }
    settings = anonymous(node, **changes.get(source, {}))
    credentials = Credentials(token=text) if source == "call" else None
    async with open_connection(settings, connect=node.connect) as conn:
        await conn.append("$only-for-admins", EVENT, credentials=credentials)
        assert conn.statistics().reconnects == 0
    async with open_admin(settings, connect=node.connect) as admin:
        assert await admin.users(credentials=credentials)


def test_a_token_of_white_space_is_not_taken_for_anonymous():
    with pytest.raises(InvalidArgument, match="token: it is only white space"):
        Settings(token="\n")


@pytest.mark.parametrize("version", ["20.10"])
@pytest.mark.parametrize("token", ["a\nb", "a\0b", "a.b.c\n"])
async def test_tcp_takes_every_token_that_the_node_knows(node, tokens, token):
    tokens.clear()
    tokens[token] = "admin"
    async with open_connection(anonymous(node, token=token), connect=node.connect) as conn:
        await conn.append("$only-for-admins", EVENT)


@pytest.mark.parametrize("version", ["26.1"])
@pytest.mark.parametrize("character", "\n\r\0\x1b\x7f")
async def test_grpc_refuses_a_token_that_no_header_can_hold(node, conn, character):
    token = f"{SECRET}{character}x"
    with pytest.raises(InvalidArgument, match="token: its character 12 is") as in_call:
        await conn.append("orders", EVENT, credentials=Credentials(token=token))
    with pytest.raises(InvalidArgument, match="token: its character 12 is") as in_opening:
        async with open_connection(anonymous(node, token=token), connect=node.connect):
            pass
    assert all(SECRET not in "".join(traceback.format_exception(each.value)) for each in (in_call, in_opening))
    assert (await conn.append("orders", EVENT)).first == 0
    assert conn.statistics().reconnects == 0


@pytest.mark.parametrize("version", ["26.1"])
async def test_an_unusable_token_from_the_function_fails_one_call(node, tokens):
    results = iter(["a.b.c", f"{SECRET}\nx", "d.e.f"])

    async def get_credentials():
        return Credentials(token=next(results))

    async with open_connection(anonymous(node, get_credentials=get_credentials), connect=node.connect) as conn:
        tokens["d.e.f"] = tokens.pop("a.b.c")
        with pytest.raises(NotAuthenticated, match="get_credentials returned an unusable token") as caught:
            await conn.append("$only-for-admins", EVENT)
        assert SECRET not in str(caught.value)
        await conn.append("$only-for-admins", EVENT)
        assert conn.statistics().reconnects == 0


@pytest.mark.parametrize(
    ("host", "authority"), [("db.bücher", "db.xn--bcher-kva:2113"), ("ü..a", "%C3%BC..a:2113"), ("::1", "[::1]:2113")]
)
async def test_host_and_name_are_sent_in_ascii(nursery, autojump_clock, host, authority):
    ours, theirs = memory_connection()
    peer = Peer(theirs, {})
    nursery.start_soon(peer.run)

    async def connect(_host, _port):
        return ours

    with trio.move_on_after(1):
        async with open_connection(
            Settings(host=host, port=2113, grpc=True, connection_name="ü\nx\n"), connect=connect
        ):
            pass
    assert (peer.headers[1][":authority"], peer.headers[1]["connection-name"]) == (authority, "%C3%BC%0Ax")


async def test_the_web_interface_may_have_an_international_name(node):
    async with open_admin(node.settings.replace(http_host="db.bücher"), connect=node.connect) as admin:
        assert await admin.users()
