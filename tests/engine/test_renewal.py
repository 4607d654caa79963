"""Credentials from `get_credentials` are replaced when they expire, over both protocols."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from tests.support.administering import PROTOCOLS, admin_of
from tests.support.grpc_server import Answer, GrpcServer, answer_with
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.tokens import Provider
from trio_extreme import (
    AccessDenied,
    Credentials,
    InvalidArgument,
    NewEvent,
    NotAuthenticated,
    PersistentSettings,
    Settings,
    open_connection,
)
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import User, open_node
from trio_extreme.engine.nodes import Discovery
from trio_extreme.messages import Command


@pytest.fixture
def provider():
    return Provider()


@pytest.fixture
async def node(provider, autojump_clock):
    async with open_node(port=None, version="23.10", tokens=provider.tokens, users={"jane": User("secret")}) as node:
        yield node


@pytest.fixture(params=["tcp", "grpc"])
def connect(request, node, provider):
    @asynccontextmanager
    async def connect(**changes):
        settings = Settings.from_url(node.connection_string) if request.param == "grpc" else node.settings
        settings = settings.replace(**{"get_credentials": provider} | changes)
        async with open_connection(settings, connect=node.connect) as conn:
            yield conn
            assert_nothing_left(conn)
            assert conn.statistics().queued_bytes == 0

    return connect


async def expire(provider, login="admin"):
    provider.expire(login)
    # Until then, servers serve the open call for appends.
    await trio.sleep(6)


async def test_refused_requests_share_one_call_and_keep_their_order(connect, provider):
    async with connect() as conn:
        await conn.append("s", new_events(1))
        assert provider.calls == 1
        await expire(provider)
        async with trio.open_nursery() as nursery:
            for number in range(1, 21):
                nursery.start_soon(conn.append, "s", new_events(1, number))
                nursery.start_soon(conn.read_event, "s", 0)
                await trio.testing.wait_all_tasks_blocked()
                await trio.sleep(0.05 * (number % 2))
        assert provider.calls == 2
        await expire(provider)
        assert [int(event.data) async for event in conn.read_stream("s")] == list(range(21))
        assert provider.calls == 3


async def test_no_append_overtakes_a_refused_one_if_its_token_is_accepted_again(connect, provider):
    async with connect() as conn, trio.open_nursery() as nursery:
        await expire(provider)
        nursery.start_soon(conn.append, "s", NewEvent("refused"))
        await trio.sleep(provider.seconds / 2)
        provider.tokens["t"] = "admin"
        assert (await conn.append("s", NewEvent("later"))).last == 1


async def test_subscriptions_and_groups_go_on_after_a_reconnect(connect, provider, node):
    async with connect() as conn:
        await conn.create_persistent("s", "g")
        async with (
            conn.subscribe("s") as caught_up,
            conn.subscribe_live("s") as live,
            conn.subscribe_persistent("s", "g") as group,
        ):
            for number in range(3):
                await expire(provider)
                node.cut_connections()
                await trio.sleep(10)
                await conn.append("s", new_events(1))
                events = [await anext(subscription) for subscription in (caught_up, live, group)]
                assert [event.number for event in events] == [number] * 3
                await group.ack(events[-1])
                await trio.sleep(1)
    assert provider.calls == 4


async def test_a_consumer_goes_on_when_its_token_expires(connect, provider, node):
    async with connect() as conn:
        await conn.append("s", new_events(3))
        await conn.create_persistent("s", "g", PersistentSettings(start_from=0))
        async with conn.subscribe_persistent("s", "g", in_flight=1) as group:
            await expire(provider)
            async for event in group:
                await group.ack(event)
                if event.number == 2:
                    break
    assert trio.current_time() < 10


async def test_an_append_in_doubt_is_found_with_the_next_token(connect, provider, node):
    async with connect() as conn:
        await conn.append("s", new_events(1))
        node.faults.drop_reply(Command.WRITE_EVENTS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(conn.append, "s", new_events(1, 1))
            await trio.sleep(1)
            provider.expire()
        assert [int(event.data) async for event in conn.read_stream("s")] == [0, 1]


async def test_a_refusal_that_lasts_costs_one_call(connect, provider):
    async with connect() as conn:
        await expire(provider, "jane")
        await conn.append("s", new_events(1))
        calls = provider.calls
        with pytest.raises(AccessDenied):
            await conn.append("$system", new_events(1))
        await conn.append("s", new_events(1))
        with pytest.raises(NotAuthenticated):
            await conn.append("s", new_events(1), credentials=Credentials("admin", "wrong"))
        assert provider.calls <= calls + 1


async def test_a_function_whose_tokens_are_all_wrong_is_not_called_in_a_loop(connect):
    tokens = []

    async def mint():
        tokens.append(f"wrong-{len(tokens)}")
        return Credentials(token=tokens[-1])

    with pytest.raises((AccessDenied, NotAuthenticated)):
        async with connect(get_credentials=mint) as conn:
            await conn.append("s", new_events(1))
    assert len(tokens) == 2


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"error": KeyError("hidden")}, "get_credentials raised KeyError"),
        ({"seconds": 60}, "did not return within 7 s"),
    ],
)
async def test_a_function_that_fails_fails_only_the_calls_that_need_it(connect, provider, changes, complaint):
    async with connect() as conn:
        await expire(provider)
        vars(provider).update(changes)
        with pytest.raises(NotAuthenticated, match=complaint) as failed:
            await conn.append("s", new_events(1))
        assert "hidden" not in str(failed.value)
        assert failed.value.__cause__ is provider.error
        with pytest.raises(NotAuthenticated, match=complaint):
            async with connect():
                pass
        provider.error, provider.seconds = None, 0
        assert (await conn.append("s", new_events(1))).first == 0


async def test_a_cancelled_caller_leaves_the_call_to_the_next(connect, provider):
    async def give_up():
        with trio.move_on_after(0.2):
            await conn.append("s", NewEvent("cancelled"))

    async with connect() as conn:
        await expire(provider)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_up)
            await trio.sleep(0.1)
            assert (await conn.append("s", new_events(1))).first == 0


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_an_admin_asks_again_after_a_refusal(node, provider, protocol):
    async with admin_of(node, protocol, get_credentials=provider) as admin:
        await admin.create_user("john", "secret")
        await admin.groups()
        provider.expire()
        await admin.delete_user("john")
        with pytest.raises(NotAuthenticated):
            await admin.users(credentials=Credentials(token="unknown"))
    assert provider.calls == 2


async def test_only_a_function_that_returns_credentials_is_accepted(connect):
    async def get_token():
        return "hidden"

    with pytest.raises(InvalidArgument, match=r"get_credentials must be an async function .*, not str"):
        Settings(get_credentials="hidden")
    with pytest.raises(NotAuthenticated, match=r"must return Credentials\(token=…\), not str$"):
        async with connect(get_credentials=get_token):
            pass


async def test_a_seed_that_refuses_the_token_is_asked_again_with_the_next(provider, nursery, autojump_clock):
    leader = {"state": "Leader", "is_alive": True, "http_end_point": {"address": "leader", "port": 2113}}
    server = GrpcServer(nursery, {})

    async def connect(host, port):
        is_known = provider.calls > 1
        provider.expire()
        refusal = Answer(status="PERMISSION_DENIED")
        server.answers["Gossip/Read"] = answer_with("Gossip/Read", members=[leader]) if is_known else refusal
        return await server.connect(host, port)

    settings = Settings(nodes=["seed"], grpc=True, tls=False, get_credentials=provider)
    found = await Discovery(settings, connect, Random(1), transport_for(settings)).find()
    assert (found.address.host, provider.calls) == ("leader", 2)


async def test_subscriptions_go_on_when_a_proxy_resets_their_calls(node, provider):
    settings = Settings.from_url(node.connection_string, get_credentials=provider)
    async with (
        open_connection(settings, connect=node.connect) as conn,
        conn.subscribe("s") as caught_up,
        conn.subscribe_live("s") as live,
    ):
        for number in range(2):
            await conn.append("s", new_events(1))
            assert [(await anext(events)).number for events in (caught_up, live)] == [number] * 2
            await expire(provider)
            for _ in range(2):
                node.faults.reset_call("Streams/Read")
            await trio.sleep(10)
