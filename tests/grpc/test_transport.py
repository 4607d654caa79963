"""The cases that exist only over gRPC. tests/behaviours has those that both protocols share."""

from contextlib import nullcontext

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.grpc_nodes import open_calls
from tests.support.helpers import new_events, numbers
from trio_extreme import (
    ANY,
    START,
    AccessDenied,
    BadRequest,
    CaughtUp,
    Credentials,
    Filter,
    InvalidArgument,
    NewEvent,
    NotMaster,
    OutcomeUnknown,
    PersistentSettings,
    ProtocolError,
    ServerError,
    Settings,
    StreamDeleted,
    messages,
    open_connection,
)
from trio_extreme.embedded import User, open_cluster, open_node
from trio_extreme.grpc import appends
from trio_extreme.grpc.calls import CallFailed, Status

MIB = 1024 * 1024


@pytest.fixture
async def node(version, autojump_clock):
    """A node that checks credentials."""
    async with open_node(port=None, version=version) as opened:
        yield opened


async def test_transactions_are_refused_before_anything_is_sent(conn):
    for begin in (lambda: conn.transaction("s", expected=-1), lambda: conn.continue_transaction(7)):
        with pytest.raises(InvalidArgument, match="no explicit transactions over gRPC"):
            begin()


@pytest.mark.parametrize("backwards", [False, True])
async def test_twenty_pages_take_few_calls(conn, handlers, backwards):
    calls, read = [], handlers["Streams/Read"]
    handlers["Streams/Read"] = lambda call: calls.append(call) or read(call)
    await conn.append("s", new_events(101))
    expected = sorted(range(101), reverse=backwards)
    assert await numbers(conn.read_stream("s", page_size=5, backwards=backwards)) == expected
    assert len(calls) <= 4
    log = conn.read_all(page_size=5, backwards=backwards)
    assert [event.number async for event in log if event.stream == "s"] == expected
    assert len(calls) <= 8


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_call_that_has_read_ahead_hides_no_later_change(conn, is_deleted):
    await conn.append("s", new_events(7))
    assert await numbers(conn.read_stream("s", page_size=2, count=4)) == [0, 1, 2, 3]
    if is_deleted:
        await conn.delete_stream("s", expected=ANY)
    await conn.append("s", new_events(1))
    assert await numbers(conn.read_stream("s", start=4)) == ([7] if is_deleted else [4, 5, 6, 7])


async def test_a_call_that_has_read_ahead_does_not_make_a_slow_subscription_catch_up_early(conn):
    await conn.append("s", new_events(9))
    seen = []
    async with conn.subscribe("s", page_size=2) as events:
        items = events.with_notices()
        while not isinstance(item := await anext(items), CaughtUp):
            seen.append(item.number)
            await trio.sleep(0.1)
            if item.number == 4:
                await conn.append("s", new_events(3))
    assert seen == list(range(12))


async def test_requests_beyond_the_limit_for_calls_wait_their_turn(conn):
    await conn.append("s", new_events(1))
    async with trio.open_nursery() as nursery:
        for _ in range(150):
            nursery.start_soon(conn.read_event, "s", 0)
    assert (conn.statistics().reconnects, trio.current_time()) == (0, 0)


async def test_each_user_has_a_call_for_appends_and_not_for_long(autojump_clock):
    users = {f"user{number}": User("secret") for number in range(8)}
    async with (
        open_node(port=None, version="26.1", users=users) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):

        async def append(name):
            await conn.append("s", new_events(1), credentials=Credentials(name, "secret"))

        async with trio.open_nursery() as nursery:
            for name in users:
                nursery.start_soon(append, name)
        assert await conn.last_number("s") == 7
        assert await open_calls(conn) == 8
        await trio.sleep(3 * appends.MAX_AGE)
        assert await open_calls(conn) == 0


async def test_an_old_call_is_not_closed_while_an_append_waits_for_its_answer(node, conn):
    await conn.append("s", new_events(1))
    await trio.sleep(appends.MAX_AGE - 1)
    node.faults.answer_late(2)
    assert (await conn.append("s", new_events(1))).position is not None
    assert trio.current_time() == pytest.approx(appends.MAX_AGE + 1)


async def test_a_call_without_an_answer_is_cancelled(node, conn):
    node.faults.drop_reply()
    assert await conn.last_number("s") is None
    await trio.sleep(30)
    assert await open_calls(conn) == 0


@pytest.mark.parametrize("answered_after", [0.5, 1.5], ids=["before the call ends", "after the call ends"])
async def test_the_call_of_a_cancelled_append_is_closed_once_it_is_answered(node, conn, answered_after):
    await conn.append("s", new_events(1))
    await trio.sleep(appends.MAX_AGE - 1)
    node.faults.answer_late(answered_after)
    with trio.move_on_after(0.1):
        await conn.append("s", new_events(1))
    await trio.sleep(1)
    # The first call is too old for this append, which ends it.
    assert (await conn.append("s", new_events(1))).last == 2
    await trio.sleep(1)
    assert await open_calls(conn) == 1


async def test_an_ended_call_stays_open_until_the_last_late_answer_of_its_cancelled_appends(node, conn):
    """The node has answered before it sees the end of the call, so it leaves the call open."""
    await conn.append("s", new_events(1))
    await trio.sleep(appends.MAX_AGE - 0.5)
    node.faults.delay(1)
    for _ in range(2):
        with trio.move_on_after(0.2):
            await conn.append("s", new_events(1))
    counts = []
    # The idle call ends at MAX_AGE, and the answers arrive 0.5 and 0.7 seconds later.
    for seconds in (0.4, 0.6, 0.8):
        await trio.sleep_until(appends.MAX_AGE + seconds)
        counts.append(await open_calls(conn))
    assert counts == [1, 1, 0]
    assert await conn.last_number("s") == 2


@pytest.mark.parametrize("status", [Status.UNAVAILABLE, Status.ABORTED, Status.UNKNOWN])
async def test_a_write_whose_call_fails_may_have_happened(conn, handlers, status):
    async def fail(call):
        raise CallFailed(status, "upstream connection lost")

    handlers["Streams/Delete"] = handlers["Streams/BatchAppend"] = fail
    with pytest.raises(OutcomeUnknown):
        await conn.delete_stream("s", expected=ANY)
    with pytest.raises(OutcomeUnknown):
        await conn.append("s", new_events(1), expected=3)


async def test_an_append_is_retried_at_once_if_its_call_ends(conn, handlers):
    usual = handlers["Streams/BatchAppend"]

    async def end(call):
        handlers["Streams/BatchAppend"] = usual
        await call.receive()

    handlers["Streams/BatchAppend"] = end
    assert (await conn.append("s", new_events(1))).last == 0
    assert trio.current_time() < 1


async def test_an_answer_that_cannot_be_decoded_ends_the_session(conn, handlers):
    handlers["Streams/Read"] = lambda call: call.send_encoded([b"\xff"])
    with pytest.raises(ProtocolError, match="cannot be decoded"):
        await conn.last_number("s")
    await conn.ping()


@pytest.mark.parametrize("version", ["23.10"])
async def test_the_limit_of_an_append_is_named(node):
    async with open_connection(node.connection_string, connect=node.connect) as conn:
        with pytest.raises(BadRequest, match="limit for an append is 1,048,576 bytes"):
            await conn.append("s", NewEvent("t", bytes(MIB + 1)))


@pytest.mark.long
async def test_an_append_that_is_larger_than_a_message_is_split(conn):
    assert (await conn.append("s", [NewEvent("t", bytes(size * MIB)) for size in (3, 15)])).last == 1


async def test_the_last_ack_of_a_cancelled_program_arrives(node, conn):
    await conn.append("s", new_events(2))
    await conn.create_persistent("s", "g", PersistentSettings(start_from=START))
    with trio.CancelScope() as scope:
        async with (
            open_connection(node.settings, connect=node.connect) as other,
            other.subscribe_persistent("s", "g") as events,
        ):
            await events.ack(await anext(events))
            scope.cancel()
    async with conn.subscribe_persistent("s", "g") as events:
        assert (await anext(events)).number == 1


async def test_the_last_ack_arrives_at_a_node_that_reads_it_late(node, conn, handlers):
    """A server that finds the end of a call right behind its acks discards them."""
    consume = handlers["PersistentSubscriptions/Read"]

    async def consume_like_a_server(call):
        async def receive_unless_ended(receive=call.receive):
            message = await receive()
            return message if call._request.error is None else None

        call.receive = receive_unless_ended
        await consume(call)

    handlers["PersistentSubscriptions/Read"] = consume_like_a_server
    await conn.append("s", new_events(2))
    await conn.create_persistent("s", "g", PersistentSettings(start_from=START))
    async with (
        open_connection(node.settings, connect=node.connect) as other,
        other.subscribe_persistent("s", "g") as events,
    ):
        first = await anext(events)
        pause = node.faults.pause(0.2)
        await events.ack(first)
    assert not pause.active, "the connection was closed before the node had read the ack"
    await trio.sleep(1)
    async with conn.subscribe_persistent("s", "g") as events:
        assert (await anext(events)).number == 1


async def test_a_starting_server_is_waited_for(node):
    node.faults.starting()
    async with open_connection(node.settings, connect=node.connect):
        assert trio.current_time() > 0.9


def test_an_address_that_turns_heartbeats_off_keeps_the_defaults():
    assert Settings.from_url("esdb://h?keepAliveInterval=-1&keepAliveTimeout=-1") == Settings.from_url("esdb://h")


async def test_a_lost_append_is_not_repeated_after_its_stream_was_deleted(node, conn, nursery):
    async def delete():
        await wait_all_tasks_blocked()
        async with open_connection(node.settings, connect=node.connect) as other:
            await other.delete_stream("s", expected=ANY)
        node.faults.restart()

    node.faults.drop_reply()
    nursery.start_soon(delete)
    with pytest.raises(OutcomeUnknown):
        await conn.append("s", new_events(1))
    assert await conn.last_number("s") is None


async def test_several_appends_wait_for_a_node_that_is_not_ready(node, conn, caplog):
    node.faults.not_ready(2)
    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(conn.append, "s", new_events(1))
    assert await conn.last_number("s") == 4
    assert "failed to answer" not in caplog.text


async def test_a_live_subscription_gets_events_that_are_truncated_at_once(conn):
    await conn.update_metadata("s", max_count=1)
    async with conn.subscribe_live("s") as events:
        await conn.append("s", new_events(3))
        for number in range(3):
            assert (await anext(events)).number == number


async def test_a_subscription_fails_if_its_stream_is_deleted_while_it_begins(conn, handlers):
    read = handlers["Streams/Read"]

    async def read_and_delete(call):
        handlers["Streams/Read"] = read
        await read(call)
        await conn.delete_stream("s", expected=ANY, hard=True)

    handlers["Streams/Read"] = read_and_delete
    with pytest.raises(StreamDeleted):
        await conn.subscribe_live("s").__aenter__()


async def test_an_append_during_an_empty_read_is_not_skipped(conn, handlers):
    read = handlers["Streams/Read"]

    async def append_while_reading(call):
        handlers["Streams/Read"], send = read, call.send_encoded

        async def send_later(bodies):
            call.send_encoded = send
            await conn.append("s", new_events(1))
            await send(bodies)

        call.send_encoded = send_later
        await read(call)

    await conn.append("s", new_events(1))
    handlers["Streams/Read"] = append_while_reading
    with trio.fail_after(10):
        async with conn.subscribe("s", after=0) as events:
            assert (await anext(events)).number == 1


async def test_a_filtered_read_does_not_hide_a_dead_connection(node, conn, handlers):
    await conn.append("s", new_events(2))
    read, calls = handlers["Streams/Read"], []

    async def die_in_the_search(call):
        calls.append(call)
        if len(calls) == 1:
            node.faults.half_open()
        await read(call)

    start, wanted = await conn.head(), Filter.by_stream("s")
    assert await numbers(conn.read_all(filter=wanted)) == [0, 1]
    handlers["Streams/Read"] = die_in_the_search
    with trio.fail_after(20):
        assert await numbers(conn.read_all(filter=wanted, start=start)) == []
    assert conn.statistics().reconnects == 1


async def test_a_reader_replaces_a_call_that_stays_silent(node, conn):
    await conn.append("s", new_events(2))
    node.faults.drop_reply()
    assert await numbers(conn.read_stream("s")) == [0, 1]
    assert conn.statistics().reconnects == 0


async def test_pages_that_were_read_ahead_do_not_hide_a_dead_connection(node):
    async with open_connection(node.settings, connect=node.connect) as conn:
        await conn.append("s", new_events(100))
        async for event in conn.read_stream("s", page_size=1):
            await trio.sleep(1)
            if event.number == 5:
                node.faults.half_open()
            elif event.number == 20:
                break
        assert conn.statistics().reconnects == 1


async def test_the_pieces_of_a_split_append_are_written_together(conn, monkeypatch):
    monkeypatch.setattr(appends, "MAX_MESSAGE", 250)
    sizes = [20, 4, 4, 4, 30]
    written = await conn.append("s", [NewEvent("t", bytes(size)) for size in sizes], expected=-1)
    assert (written.first, written.last) == (0, 4)
    assert [len(event.data) async for event in conn.read_stream("s")] == sizes


async def test_a_follower_names_the_leader_when_it_refuses_an_append(autojump_clock):
    async with (
        open_cluster(port=None, version="26.1") as cluster,
        open_connection(cluster.replicas[0].settings, connect=cluster.connect) as conn,
    ):
        with pytest.raises(NotMaster) as caught:
            await conn.append("s", new_events(1), require_master=True)
        assert caught.value.endpoint == (cluster.master.host, cluster.master.http_port)


async def test_the_repr_of_a_request_hides_its_credentials(conn):
    async with conn.subscribe_live("s"):
        (request,) = conn._engine.current.session.requests.values()
        attributes = [getattr(request, name) for name in request.__slots__], vars(request)
        assert request.credentials.data.decode() not in repr(attributes)


async def test_a_token_is_sent_as_a_bearer(autojump_clock):
    async with (
        open_node(port=None, version="26.1", tokens={"secret": "admin"}) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        assert (await conn.append("$s", new_events(1), credentials=Credentials(token="secret"))).last == 0
        with pytest.raises(AccessDenied):
            await conn.append("$s", new_events(1), credentials=Credentials(token="wrong"))


@pytest.mark.parametrize(("status", "error"), [("502", OutcomeUnknown), ("403", BadRequest)])
async def test_the_http_status_of_a_proxy_decides_whether_a_write_may_have_happened(conn, handlers, status, error):
    async def answer_as_a_proxy(call):
        await call._request.send_headers({":status": status}, end=True)
        await trio.sleep_forever()

    handlers["Streams/Delete"] = answer_as_a_proxy
    with pytest.raises(error):
        await conn.delete_stream("s", expected=ANY)


async def test_a_bug_in_a_handler_is_logged_and_fails_only_its_call(conn, handlers, caplog):
    handlers["Streams/Read"] = lambda call: 1 / 0
    with pytest.raises(ServerError, match="Exception was thrown by handler"):
        await conn.read_event("s", 0)
    assert "ZeroDivisionError" in caplog.text
    assert conn.statistics().reconnects == 0


async def test_a_raw_transaction_request_is_a_bad_request(conn):
    with pytest.raises(BadRequest, match="no explicit transactions over gRPC"):
        await conn.execute(messages.TransactionStart(event_stream_id="s", expected_version=-2))


@pytest.mark.parametrize("is_closed", [False, True])
async def test_an_abandoned_reader_keeps_no_call(conn, is_closed):
    await conn.append("s", [NewEvent("t", bytes(100_000)) for _ in range(40)])
    await trio.sleep(3 * appends.MAX_AGE)
    reader = conn.read_stream("s")
    async with reader if is_closed else nullcontext():
        assert (await anext(reader)).number == 0
        assert (reader.last_number, await open_calls(conn)) == (39, 1)
    if not is_closed:
        del reader
    assert await open_calls(conn) == 0


async def test_a_backward_read_from_the_head_begins_with_the_event_before_it(conn):
    await conn.append("s", new_events(2))
    head = await conn.head()
    for _ in range(2):
        assert await numbers(conn.read_all(start=head, backwards=True, count=2)) == [1, 0]
        await conn.append("s", new_events(1))
