"""Redirects to the master: refused requests follow in order, and so do subscriptions."""

import pytest
import trio
import trio.lowlevel

from tests.engine.scripting import READ, SEARCH, WRITE, finish, serve, start, streams
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.peer import Call, Peer, encode
from tests.support.scripted_nodes import Web, answer, gossip, not_master, refuse, settings_of
from tests.support.service_user import ADMIN, open_service_cluster
from trio_extreme import (
    ANY,
    NO_STREAM,
    Closed,
    Connected,
    NewEvent,
    NotMaster,
    OutcomeUnknown,
    Redirected,
    Settings,
    open_connection,
)
from trio_extreme.messages import Command
from trio_extreme.wire import schema

pytestmark = pytest.mark.usefixtures("autojump_clock")

SEED = Settings(nodes=["s"])


def open_at_slave(nursery, slave, master):
    """Open a connection to n1, the only node in the gossip. The master is n2."""
    return open_connection(SEED, connect=Web(nursery, {"s": slaves("n1")}, {"n1": slave, "n2": master}).connect)


def slaves(*hosts):
    return answer(gossip(*(("Slave", host, 1113) for host in hosts)))


async def test_a_refused_request_is_redirected_to_the_master(nursery):
    """The connection moves to the node that the refusal names."""
    slave, master = refuse(Peer(), not_master("n2", 1113)), serve(Peer(), WRITE)
    web = Web(nursery, {"s": slaves("n1")}, {"n1": slave, "n2": master})
    async with open_connection(SEED, connect=web.connect) as conn:
        changes = conn.changes()
        await conn.append("orders", NewEvent("OrderPlaced"), expected=NO_STREAM)
        assert trio.current_time() < 0.1
        assert conn.statistics().reconnects == 1
        assert_nothing_left(conn)
    seen = [change async for change in changes]
    # A redirect is not reported as a lost connection.
    assert seen[:-1] == [Connected("n1", 1113), Redirected(("n2", 1113)), Connected("n2", 1113)]
    assert isinstance(seen[-1], Closed)
    # Gossip was requested only once.
    assert web.log == ["s", "n1", "n2"]
    assert slave.closed


@pytest.mark.parametrize("named", [("n1", 1113), ("", 0), ("::", 1113)], ids=["itself", "nobody", "everywhere"])
async def test_useless_redirect_falls_back_to_gossip(nursery, named):
    """Pitfall 46: gossip is requested, with growing delays, until there is a master."""
    # Each delay is random and can be almost zero, so only the sum of many has a reliable minimum.
    redirects = 8
    documents = [*[slaves("n1")] * redirects, answer(gossip(("Master", "n2", 1113)))]
    peers = [refuse(Peer(), not_master(*named)) for _ in range(redirects)]
    web = Web(nursery, {"s": documents}, {"n1": list(peers), "n2": serve(Peer(), WRITE)})
    async with open_connection(SEED, connect=web.connect) as conn:
        changes = conn.changes()
        await conn.append("orders", NewEvent("OrderPlaced"))
        assert conn.statistics().reconnects == redirects
    assert web.log == ["s", "n1"] * redirects + ["s", "n2"]
    assert [change async for change in changes].count(Redirected(None)) == redirects
    # There is a delay between redirects.
    assert 0.5 < trio.current_time() < 5


async def test_redirect_loop_is_slowed_down_and_times_out(nursery):
    others = {"n1": "n2", "n2": "n1"}
    peers = {name: [refuse(Peer(), not_master(other, 1113)) for _ in range(99)] for name, other in others.items()}
    web = Web(nursery, {"s": slaves("n1")}, peers)
    settings = SEED.replace(operation_timeout=20)
    async with open_connection(settings, connect=web.connect) as conn:
        call = Call(nursery, conn.append, "orders", NewEvent("OrderPlaced"))
        assert "no answer within 20 s" in str(await call.error())
        assert conn.statistics().reconnects < 60


async def test_unreachable_master_falls_back_to_gossip(nursery):
    slave = refuse(Peer(), not_master("n2", 1113))
    documents = [slaves("n1"), answer(gossip(("Master", "n3", 1113)))]
    web = Web(nursery, {"s": documents}, {"n1": slave, "n2": OSError("gone"), "n3": serve(Peer(), WRITE)})
    async with open_connection(SEED, connect=web.connect) as conn:
        await conn.append("orders", NewEvent("OrderPlaced"))
    assert web.log == ["s", "n1", "n2", "s", "n3"]


async def test_redirected_appends_keep_their_order(nursery):
    """Tasks wake up in random order, and a new call arrives during the redirect."""
    slave, master = Peer(), serve(Peer(), WRITE)
    async with open_at_slave(nursery, slave, master) as conn:
        calls = [await start(nursery, conn.append, f"s{number:02}", NewEvent("x"), expected=5) for number in range(20)]
        requests = slave.unanswered()
        # All at once, so that their tasks wake up in any order; the last one never.
        refusal = [encode(Command.NOT_HANDLED, each.correlation, not_master("n2", 1113)) for each in requests[:-1]]
        slave.send_bytes(b"".join(refusal))
        await trio.lowlevel.checkpoint()
        calls.append(Call(nursery, conn.append, "s20", NewEvent("x"), expected=5))
        await finish(*calls)
    assert streams(master, WRITE) == [f"s{number:02}" for number in range(21)]
    # It waited for the one answer that never came, but not for long.
    assert 1 <= trio.current_time() < 1.1


async def test_requests_in_flight_get_their_answers_before_the_move(nursery):
    slave, master = Peer(), serve(Peer(), WRITE)
    async with open_at_slave(nursery, slave, master) as conn:
        other = Call(nursery, conn.delete_stream, "t", expected=ANY)
        refused = await start(nursery, conn.append, "s", NewEvent("x"))
        delete, write = sorted(slave.unanswered(), key=lambda each: -each.command)
        slave.send(Command.NOT_HANDLED, write.correlation, not_master("n2", 1113))
        await trio.sleep(0.5)
        slave.send(Command.DELETE_STREAM_COMPLETED, delete.correlation, schema.DeleteStreamCompleted(result=0))
        await other.value()
        await refused.value()
    assert 0.5 <= trio.current_time() < 0.6


async def test_moves_to_the_master_do_not_count_as_lost_connections_of_a_request(nursery):
    peers = {
        "n1": refuse(Peer(), not_master("n2", 1113)),
        "n2": refuse(Peer(), not_master("n3", 1113)),
        "n3": serve(Peer(), WRITE, READ),
    }
    async with open_connection(SEED, connect=Web(nursery, {"s": slaves("n1")}, peers).connect) as conn:
        unanswered = await start(nursery, conn.read_event, "t", 7)
        await conn.append("s", NewEvent("x"))
        assert (await unanswered.value()).number == 7
    assert [len(peer.requests(READ)) for peer in peers.values()] == [1, 1, 1]


async def test_unanswered_unsafe_request_is_unknown_after_the_move(nursery):
    slave, master = refuse(Peer(), not_master("n2", 1113)), serve(Peer(), WRITE)
    async with open_at_slave(nursery, slave, master) as conn:
        other = await start(nursery, conn.delete_stream, "t", expected=ANY)
        await conn.append("s", NewEvent("x"))
        assert isinstance(await other.error(), OutcomeUnknown)


@pytest.mark.parametrize("mode", ["read", "any", "one node"])
async def test_other_modes_raise_not_master(nursery, mode):
    web = Web(nursery, {"s": slaves("n1")}, {"n1": refuse(Peer(), not_master("n2", 1114))})
    settings = Settings(host="n1") if mode == "one node" else SEED.replace(mode=mode)
    async with open_connection(settings, connect=web.connect) as conn:
        with pytest.raises(NotMaster) as caught:
            await conn.append("orders", NewEvent("OrderPlaced"), require_master=True)
        assert (caught.value.endpoint, caught.value.secure_endpoint) == (("n2", 1114), None)
        assert await conn.ping() == 0
        assert conn.statistics().reconnects == 0


async def test_only_write_mode_requires_the_master(nursery):
    for mode, wanted in (("write", True), ("read", False), ("any", False)):
        peer = serve(Peer(), WRITE)
        web = Web(nursery, {"s": slaves("n1")}, {"n1": peer})
        async with open_connection(SEED.replace(mode=mode), connect=web.connect) as conn:
            await conn.append("orders", NewEvent("OrderPlaced"))
        (request,) = [each for each in peer.log if each.command == WRITE]
        assert request.message.require_master is wanted


async def test_redirects_have_secure_and_mapped_addresses(nursery):
    info = not_master("n2", 1115, secure=True)
    web = Web(nursery, {"s": slaves("n1")}, {"n1": refuse(Peer(), info)})
    async with open_connection(SEED.replace(mode="any"), connect=web.connect) as conn:
        with pytest.raises(NotMaster, match="which is n2:1115") as caught:
            await conn.append("orders", NewEvent("OrderPlaced"))
    assert (caught.value.endpoint, caught.value.secure_endpoint) == (None, ("n2", 1115))
    web = Web(nursery, {"s": slaves("n1")}, {"n1": refuse(Peer(), not_master("n2", 1113)), "m": serve(Peer(), WRITE)})
    mapped = SEED.replace(endpoint_map={("n2", 1113): ("m", 5)})
    async with open_connection(mapped, connect=web.connect) as conn:
        await conn.append("orders", NewEvent("OrderPlaced"))
        assert await anext(conn.changes()) == Connected("m", 5)


async def test_closing_during_a_redirect_fails_pending_calls(nursery):
    slave = refuse(Peer(), not_master("n2", 1113))
    async with open_at_slave(nursery, slave, OSError("gone")) as conn:
        hanging = Call(nursery, conn.delete_stream, "t", expected=ANY)
        call = Call(nursery, conn.append, "s", NewEvent("x"))
        await trio.sleep(0.5)
        # The session is being left, but not yet gone.
        assert not slave.closed
    assert slave.closed
    for each in (hanging, call):
        assert "block was left" in str(await each.error())


# --- with a cluster


async def test_failover_loses_and_repeats_no_event():
    got = []

    async def consume(conn):
        async with conn.subscribe("orders") as events:
            async for event in events:
                got.append(event.data)  # noqa: PERF401 - the loop never ends

    async with open_service_cluster(3, port=None) as cluster:
        await cluster.wait_for_master()
        async with open_connection(settings_of(cluster), connect=cluster.connect) as conn, trio.open_nursery() as tasks:
            tasks.start_soon(consume, conn)
            for number in range(30):
                (event,) = new_events(1, number)
                await conn.append("orders", event, expected=NO_STREAM if number == 0 else number - 1)
                if number % 10 == 5:
                    killed = cluster.kill()
                elif number % 10 == 9:
                    cluster.start(killed)
                    await trio.sleep(1)
            await trio.sleep(2)
            assert got == [str(number).encode() for number in range(30)]
            tasks.cancel_scope.cancel()


async def test_writers_and_consumers_leave_a_deposed_master():
    """The old master keeps its connections but refuses writes, so writers and consumers move to the new one."""
    got = []

    async def work(conn):
        async with conn.subscribe_persistent("orders", "workers") as events:
            async for event in events:
                await events.ack(event)
                got.append(event.data)

    async with open_service_cluster(3, port=None) as cluster:
        master = await cluster.wait_for_master()
        async with open_connection(settings_of(cluster), connect=cluster.connect) as conn, trio.open_nursery() as tasks:
            await conn.create_persistent("orders", "workers", credentials=ADMIN)
            tasks.start_soon(work, conn)
            await conn.append("orders", new_events(3), expected=NO_STREAM)
            await trio.sleep(1)
            cluster.isolate(master)
            await trio.sleep(5)
            cluster.rejoin(master)
            assert await cluster.wait_for_master() is not master
            await conn.append("orders", new_events(3, 3), expected=2)
            await trio.sleep(5)
            assert set(got) == {str(number).encode() for number in range(6)}
            assert (await anext(conn.changes())) != Connected(master.host, master.port)
            tasks.cancel_scope.cancel()


async def test_persistent_commands_at_a_slave_go_to_the_master(nursery):
    async with open_service_cluster(3, port=None) as cluster:
        master = await cluster.wait_for_master()
        slave = cluster.replicas[0]

        async def connect(host, port):
            """Serve gossip that lists only a slave."""
            if port == 1:
                documents = gossip(("Slave", slave.host, slave.port))
                return await Web(nursery, {host: answer(documents)}).connect(host, port)
            return await cluster.connect(host, port)

        settings = settings_of(cluster, nodes=[("s", 1)], tls=False)
        async with open_connection(settings, connect=connect) as conn:
            await conn.append("orders", new_events(1))
            assert await anext(conn.changes()) == Connected(master.host, master.port)
        async with open_connection(settings, connect=connect) as conn:
            await conn.create_persistent("orders", "workers", credentials=ADMIN)
            assert await anext(conn.changes()) == Connected(master.host, master.port)
        async with open_connection(settings, connect=connect) as conn, conn.subscribe_persistent("orders", "workers"):
            assert await anext(conn.changes()) == Connected(master.host, master.port)
        async with open_connection(settings.replace(mode="read"), connect=connect) as conn:
            with pytest.raises(NotMaster):
                async with conn.subscribe_persistent("orders", "workers"):
                    pass
            # The slave forwards it to the master.
            await conn.append("orders", new_events(1, 1))


# --- elections


MASTER = answer(gossip(("Master", "n1", 1113)))


@pytest.mark.parametrize(("mode", "age", "expected"), [("write", 0, 0), ("read", 60, 0)])
async def test_swallowed_append_is_retried_after_a_second(nursery, peer, mode, age, expected):
    """The first write gets no answer (electing.jsonl). At a replica, that can happen any time."""
    peer.handlers[WRITE] = lambda _: serve(peer, WRITE, SEARCH)
    web = Web(nursery, {"s": MASTER if mode == "write" else slaves("n1")}, {"n1": peer})
    async with open_connection(SEED.replace(mode=mode), connect=web.connect) as conn:
        await trio.sleep(age)
        await conn.append("orders", NewEvent("OrderPlaced"), expected=expected)
    assert trio.current_time() < age + 1.1


async def test_retry_comes_with_an_empty_write(nursery):
    """After an election, 5.0 has the events and commits them with the next write."""
    peer = serve(Peer(), WRITE)
    take = peer.handlers[WRITE]
    written = []

    def write(request):
        written.append(tuple(event.event_id for event in request.message.events))
        if () in written:
            take(request)

    peer.handlers[WRITE] = write
    async with open_connection(SEED, connect=Web(nursery, {"s": MASTER}, {"n1": peer}).connect) as conn:
        await conn.append("orders", NewEvent("OrderPlaced"), expected=0)
    assert trio.current_time() < 4
    assert len(set(written)) == 2


async def test_search_follows_redirects_to_the_master(nursery):
    """The dead master may have written the events, and each node redirects to another."""
    dying, *lost, master = Peer(), Peer(), Peer(), Peer(), serve(Peer(), WRITE, SEARCH)
    dying.handlers[WRITE] = lambda _: dying.hang_up()
    for number, peer in enumerate(lost, 2):
        refuse(peer, not_master(f"n{number + 1}", 1113), SEARCH)
    documents = [MASTER, slaves("n2")]
    nodes = {f"n{number}": peer for number, peer in enumerate([dying, *lost, master], 1)}
    async with open_connection(SEED, connect=Web(nursery, {"s": documents}, nodes).connect) as conn:
        await conn.append("orders", NewEvent("OrderPlaced"), expected=NO_STREAM)
    assert all(peer.closed for peer in lost)
