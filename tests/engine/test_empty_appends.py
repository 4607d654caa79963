"""No call sends an empty append with ANY or NO_STREAM to a stream in use, and the results are those of sending it."""

from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import count, product

import pytest
import trio

from tests.engine.scripting import WRITE, start
from tests.support.grpc_nodes import KATE
from tests.support.helpers import assert_nothing_left
from trio_extreme import (
    ANY,
    NO_STREAM,
    STREAM_EXISTS,
    Acl,
    Aggregates,
    AppendsFailed,
    DefaultAcl,
    EventTypes,
    NewAppend,
    NewEvent,
    OutcomeUnknown,
    Settings,
    StreamDeleted,
    WrongExpectedVersion,
    messages,
    open_connection,
)
from trio_extreme.embedded import User, open_cluster, open_node
from trio_extreme.embedded.storage.store import Written
from trio_extreme.model.values import MAX_NARROW_NUMBER, MAX_NUMBER
from trio_extreme.wire.schema import OperationResult

pytestmark = pytest.mark.usefixtures("autojump_clock")

STATES = ("missing", "metadata", "there", "soft", "soft-without-events", "hard")
both_protocols = pytest.mark.parametrize("version", ["23.10", "26.1"])


class Server:
    """A node whose streams can be changed just before it takes an append."""

    def __init__(self, node, conn):
        self.node, self.conn, self.store = node, conn, node.store
        #: The stream and the expected version of each empty append.
        self.empty = []
        self.before = {}
        self.append_directly, self.store.append = self.store.append, self._append

    def _append(self, stream, expected, events):
        if not events:
            self.before.pop(len(self.empty), lambda: None)()
            self.empty.append((stream, expected))
        return self.append_directly(stream, expected, events)

    def before_step(self, step, change):
        self.empty.clear()
        self.before = {step: change}

    def forbid_commits(self):
        self.store.commit = lambda *_: pytest.fail("a transaction without events was committed")

    def write(self, stream):
        self.append_directly(stream, ANY, [self.store.new_event("Written", b"{}")])

    def prepare(self, stream, state):
        if state in ("metadata", "soft-without-events"):
            self.write(f"$${stream}")
        elif state != "missing":
            self.write(stream)
            self.write(stream)
        if state.startswith(("soft", "hard")):
            self.store.delete(stream, ANY, hard=state == "hard")
        return stream

    def assert_spared(self, stream):
        assert {(stream, ANY), (stream, NO_STREAM)}.isdisjoint(self.empty)
        assert not self.store.appends_past_tombstones()


@asynccontextmanager
async def open_server(version="26.1", **settings):
    async with (
        open_node(port=None, version=version, users={KATE.login: User(KATE.password)}) as node,
        open_connection(node.settings.replace(**settings), connect=node.connect) as conn,
    ):
        yield Server(node, conn)
        assert_nothing_left(conn)


async def by_append(conn, stream, expected):
    return (await conn.append(stream, [], expected=expected)).last


async def by_append_many(conn, stream, expected):
    other = NewAppend("other", NewEvent("Other"))
    try:
        return (await conn.append_many([other, other, NewAppend(stream, [], expected), other]))[2].last
    except AppendsFailed as failure:
        raise failure.error from None


async def by_execute(conn, stream, expected):
    reply = await conn.execute(messages.WriteEvents(event_stream_id=stream, expected_version=expected))
    if reply.result == OperationResult.WrongExpectedVersion:
        raise WrongExpectedVersion(stream, expected, reply.current_version)
    if reply.result == OperationResult.StreamDeleted:
        raise StreamDeleted(stream)
    assert (reply.result, reply.first_event_number) == (OperationResult.Success, reply.last_event_number + 1)
    return reply.last_event_number


async def by_transaction(conn, stream, expected):
    async with conn.transaction(stream, expected=expected) as tx:
        await tx.write([])
    return tx.result.last


@pytest.mark.parametrize(
    ("version", "settings", "send"),
    [
        *[(version, {}, by_append) for version in ("3.9.4", "5.0", "23.10", "26.1")],
        ("3.9.4", {"protocol_version": 3}, by_append),
        ("23.10", {"grpc": True, "port": 2113}, by_append),
        *[(version, {}, send) for version in ("23.10", "26.1") for send in (by_append_many, by_execute)],
        ("23.10", {}, by_transaction),
    ],
)
async def test_the_outcome_is_that_of_the_append_that_is_not_sent(version, settings, send):
    async with open_server(version, **settings) as server:
        store = server.store
        server.forbid_commits()
        for state, expected in product(STATES, (ANY, NO_STREAM)):
            stream, twin = (server.prepare(f"{name}-{state}{expected}", state) for name in ("s", "twin"))
            wanted = None if state == "hard" else server.append_directly(twin, expected, [])
            if isinstance(wanted, Written):
                assert await send(server.conn, stream, expected) == wanted.last, stream
            else:
                with pytest.raises(StreamDeleted if wanted is None else WrongExpectedVersion) as caught:
                    await send(server.conn, stream, expected)
                assert (caught.value.stream, getattr(caught.value, "expected", expected)) == (stream, expected)
                assert "softly" not in str(caught.value)
                if wanted is not None and version != "3.9.4":
                    assert caught.value.actual == (None if send is by_transaction else wanted.current)
            assert store.metadata(stream) == store.metadata(twin), stream
            server.assert_spared(stream)


@both_protocols
@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
async def test_a_hard_delete_before_any_step_does_no_harm(version, expected):
    async with open_server(version) as server:
        for state in STATES[:-1]:
            for step in count():
                stream = server.prepare(f"{state}-{step}", state)
                server.before_step(step, lambda stream=stream: server.store.delete(stream, ANY, hard=True))
                outcome = None
                with suppress(StreamDeleted, WrongExpectedVersion):
                    outcome = await server.conn.append(stream, [], expected=expected)
                server.assert_spared(stream)
                if server.before:
                    break
                assert outcome is None, stream


@pytest.mark.parametrize("state", ["missing", "soft", "soft-without-events"])
async def test_a_stream_that_gets_an_event_before_any_step_is_not_taken_for_missing(state):
    async with open_server() as server:
        for step in count():
            stream = server.prepare(f"s-{step}", state)
            server.before_step(step, lambda stream=stream: server.write(stream))
            outcome = None
            with suppress(WrongExpectedVersion):
                outcome = await server.conn.append(stream, [], expected=NO_STREAM)
            if server.before:
                break
            assert outcome is None, step
        assert step >= 3


@dataclass
class Opened:
    pass


async def test_a_refused_command_whose_stream_is_hard_deleted_does_no_harm():
    async with open_server() as server:

        def refuse(_):
            server.prepare("s", "hard")
            raise ValueError("no such account")

        accounts = Aggregates(server.conn, EventTypes(Opened), initial=int, evolve=lambda state, _: state)
        with pytest.raises(StreamDeleted):
            await accounts.decide("s", refuse)
        server.assert_spared("s")


@both_protocols
@pytest.mark.parametrize("state", ["missing", "there"])
async def test_a_hard_delete_during_the_search_for_a_lost_append_does_no_harm(version, state):
    async with open_server(version) as server:
        for step in count():
            stream = server.prepare(f"s-{step}", state)
            server.before_step(step, lambda stream=stream: server.store.delete(stream, ANY, hard=True))
            server.node.faults.half_open()
            outcome = None
            with suppress(OutcomeUnknown):
                outcome = await server.conn.append(stream, NewEvent("Lost"))
            server.assert_spared(stream)
            assert (outcome is None) is (not server.before)
            if server.before:
                break
        assert step


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
async def test_a_shared_transaction_is_committed_unless_its_stream_is_hard_deleted(expected):
    async with open_server("23.10") as server:
        conn = server.conn
        async with conn.transaction("s", expected=expected) as tx:
            await conn.execute(
                messages.TransactionWrite(transaction_id=tx.id, events=[server.store.new_event("A", b"")])
            )
        assert (tx.result.first, tx.result.last) == (0, 0)
        server.forbid_commits()
        with pytest.raises(StreamDeleted):  # noqa: PT012 - the end of the block raises
            async with conn.transaction("gone", expected=expected) as tx:
                server.prepare("gone", "hard")
                assert tx.id


@pytest.mark.parametrize(("protocol_version", "tombstone"), [(3, MAX_NARROW_NUMBER), (4, MAX_NUMBER)])
async def test_execute_does_not_expect_the_number_of_a_tombstone(protocol_version, tombstone):
    async with open_server("23.10", protocol_version=protocol_version) as server:
        with pytest.raises(StreamDeleted):
            await by_execute(server.conn, server.prepare("s", "hard"), tombstone)
        ((_, sent),) = server.empty
        assert sent < MAX_NARROW_NUMBER


@both_protocols
async def test_execute_returns_the_reply_to_a_user_without_the_right(version):
    async with open_server(version) as server:
        message = messages.WriteEvents(event_stream_id="$s", expected_version=ANY)
        assert (await server.conn.execute(message, credentials=KATE)).result == OperationResult.AccessDenied


@both_protocols
async def test_it_needs_only_the_right_to_write(version):
    async with open_server(version) as server:
        admins = Acl(read="$admins", write="$all", delete="$admins", read_metadata="$admins", write_metadata="$admins")
        await server.conn.set_default_acl(DefaultAcl(user_streams=admins))
        written = [await server.conn.append(server.prepare(one, one), [], credentials=KATE) for one in STATES[:-1]]
        assert [result.last for result in written] == [-1, -1, 1, 1, -1]


@both_protocols
@pytest.mark.parametrize("max_in_flight", [1, 100])
async def test_later_changes_of_its_stream_wait_for_all_steps(version, max_in_flight, nursery):
    async with open_server(version, max_in_flight=max_in_flight) as server:
        conn = server.conn
        await conn.keeps_order()
        server.node.faults.delay(0.1)
        empty = await start(nursery, conn.append, "s", [], expected=NO_STREAM)
        first = await start(nursery, conn.append, "s", NewEvent("First"), expected=NO_STREAM)
        assert [(await call.value()).last for call in (empty, first)] == [-1, 0]


@both_protocols
@pytest.mark.parametrize(("state", "last"), [("missing", -1), ("soft", 1)])
async def test_a_lost_answer_to_any_step_changes_nothing(version, state, last):
    async with open_server(version) as server:
        for step in count():
            stream = server.prepare(f"s-{step}", state)
            server.before_step(step, lambda: server.node.faults.drop_reply(WRITE, kill=True))
            assert (await server.conn.append(stream, [])).last == last
            if server.before:
                break


async def test_the_next_server_has_to_prove_again_that_it_leads():
    async with open_server("23.10") as server:
        server.before_step(2, lambda: server.node.faults.drop_reply(WRITE, kill=True))
        await server.conn.append("s", [], expected=NO_STREAM)
        exists = STREAM_EXISTS
        assert [expected for _, expected in server.empty] == [exists, ANY, exists, exists, ANY, exists]


async def test_a_cancelled_one_takes_no_further_step_and_holds_up_nothing():
    async with open_server() as server:
        with trio.CancelScope() as scope:
            server.before_step(0, scope.cancel)
            await server.conn.append(server.prepare("s", "soft"), [])
        await trio.sleep(1)
        assert (len(server.empty), server.store.is_soft_deleted("s")) == (1, True)
        assert (await server.conn.append("s", NewEvent("Next"))).last == 2


@both_protocols
async def test_a_leader_that_was_cut_off_does_not_confirm_that_a_stream_is_missing(version):
    async with open_cluster(port=None, version=version) as cluster:
        old = await cluster.wait_for_master()
        async with open_connection(old.settings.replace(operation_timeout=0.3), connect=cluster.connect) as conn:
            cluster.isolate(old)
            with pytest.raises(OutcomeUnknown):
                await conn.append("s", [], expected=NO_STREAM)


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
async def test_the_empty_write_that_follows_a_swallowed_append_does_no_harm(expected):
    async with open_cluster(port=None, version="5.0") as cluster:
        master = await cluster.wait_for_master()
        settings = Settings(nodes=[(node.host, node.http_port) for node in cluster.nodes], attempt_timeout=1)
        async with open_connection(settings, connect=cluster.connect) as conn:
            server = Server(master, conn)
            server.append_directly = swallow_once(server.append_directly)
            assert (await conn.append("s", NewEvent("Opened"), expected=expected)).last == 0
            await trio.sleep(1)
        assert server.empty[-1] == ("s", STREAM_EXISTS)
        assert server.store.last_number("s") == 0
        server.assert_spared("s")


def swallow_once(append):
    # The node does not answer for numbers that make no sense.
    outcomes = [Written(2, 0, -1)]
    return lambda *arguments: outcomes.pop() if outcomes else append(*arguments)
