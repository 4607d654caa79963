"""Explicit transactions: their requests, their outcomes and their misuse."""

import pytest
import trio
import trio.testing

from tests.support.answers import Written, committed
from tests.support.helpers import new_events
from tests.support.kinds import ADDED, COMMITTED, NO_STREAM_YET, READ_BACKWARD, STARTED
from tests.support.lost import AT_ONCE, MUCH_LATER, answer_all, asked, block_writer, lose, open_over, settle
from tests.support.peer import ANONYMOUS, Call, Network, Peer, open_to
from tests.support.serving import OPS
from trio_extreme import (
    ANY,
    NO_STREAM,
    AccessDenied,
    BadRequest,
    ConnectionClosed,
    FrameTooLarge,
    InvalidArgument,
    InvalidTransaction,
    NewEvent,
    OperationTimedOut,
    OutcomeUnknown,
    Position,
    WriteResult,
    open_connection,
)
from trio_extreme.client.connection import open_engine
from trio_extreme.engine.engine import Engine
from trio_extreme.tcp.transport import TcpTransport
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

START, WRITE, COMMIT = Command.TRANSACTION_START, Command.TRANSACTION_WRITE, Command.TRANSACTION_COMMIT
TWO = new_events(2)


def accepting_peer(commit=COMMITTED[1]):
    peer = Peer()
    answer_all(peer, START, STARTED)
    answer_all(peer, WRITE, ADDED)
    answer_all(peer, COMMIT, (COMMITTED[0], commit))
    return peer


@pytest.fixture
async def peer():
    return accepting_peer()


@pytest.fixture
async def conn(peer):
    async with open_to(peer) as opened:
        yield opened


async def write_two(conn):
    async with conn.transaction("s", expected=3) as tx:
        await tx.write(TWO)
    return tx


# --- commits


async def test_events_are_gathered_and_committed(conn, peer):
    answer_all(peer, COMMIT, (COMMITTED[0], committed(4, 6)))
    async with conn.transaction("s", expected=3) as tx:
        assert tx.id == 7
        await tx.write(TWO[0])
        assert tx.result is None
        await tx.write(iter([TWO[1], NewEvent("t")]))
        assert peer.commands() == [START, WRITE, WRITE]
    assert tx.result == WriteResult(4, 6, Position(9, 9))
    start, *writes, commit = [request.message for request in asked(peer)]
    assert start == schema.TransactionStart(event_stream_id="s", expected_version=3, require_master=True)
    assert [(write.transaction_id, len(write.events)) for write in writes] == [(7, 1), (7, 2)]
    assert commit == schema.TransactionCommit(transaction_id=7, require_master=True)


async def test_options_go_with_every_request(conn, peer):
    async with conn.transaction("s", expected=ANY, require_master=False, credentials=OPS) as tx:
        await tx.write(TWO)
    async with conn.continue_transaction(7, require_master=False, credentials=OPS) as tx:
        await tx.write(TWO)
    messages = [request.message for request in asked(peer)]
    assert [message.require_master for message in messages] == [False] * 5
    assert {request.credentials for request in asked(peer)} == {OPS}


async def test_a_continued_transaction_is_not_started_again(conn, peer):
    """Entering sends nothing, but is still a checkpoint."""
    tx = conn.continue_transaction(7)
    assert tx.id == 7
    with trio.testing.assert_checkpoints():
        await tx.__aenter__()
    assert peer.commands() == []
    await tx.write(TWO)
    await tx.__aexit__(None, None, None)
    assert tx.result == WriteResult(4, 5, Position(9, 9))
    assert peer.commands() == [WRITE, COMMIT]


# --- errors and cancellation


@pytest.mark.parametrize("error", [ValueError("mine"), KeyboardInterrupt(), GeneratorExit()])
async def test_an_error_commits_nothing(conn, peer, error):
    tx = conn.transaction("s", expected=3)
    with pytest.raises(type(error)) as caught:
        await write_and_raise(tx, error)
    assert caught.value is error
    assert tx.result is None
    await settle()
    assert peer.commands() == [START, WRITE]


async def write_and_raise(tx, error):
    async with tx:
        await tx.write(TWO)
        raise error


async def test_a_cancellation_commits_nothing(conn, peer):
    """This holds even if the last write was answered."""
    with trio.move_on_after(5) as scope:
        async with conn.transaction("s", expected=3) as tx:
            await tx.write(TWO)
            await trio.sleep_forever()
    assert scope.cancelled_caught
    assert tx.result is None
    await settle()
    assert peer.commands() == [START, WRITE]


# --- misuse


async def test_an_invalid_write_leaves_the_transaction_usable():
    """An invalid write sends nothing, so the valid ones are committed."""
    peer = accepting_peer()
    async with open_to(peer, ANONYMOUS.replace(max_frame_size=1024)) as conn:
        async with conn.transaction("s", expected=3) as tx:
            with pytest.raises(InvalidArgument, match="events must be NewEvent objects, not str"):
                await tx.write("text")
            with pytest.raises(FrameTooLarge):
                await tx.write(NewEvent("t", bytes(2000)))
            await tx.write(TWO)
        assert tx.result is not None
    assert peer.commands() == [START, WRITE, COMMIT]


async def test_use_outside_the_block_is_refused(conn, peer):
    tx = conn.transaction("s", expected=3)
    with pytest.raises(RuntimeError, match="inside its block"):
        await tx.write(TWO)
    with pytest.raises(RuntimeError, match="only inside its block"):
        _ = tx.id
    async with tx:
        await tx.write(TWO)
    with pytest.raises(InvalidTransaction, match="its block has ended"):
        await tx.write(TWO)
    with pytest.raises(RuntimeError, match="entered only once"):
        await tx.__aenter__()
    assert peer.commands() == [START, WRITE, COMMIT]


async def test_two_tasks_cannot_write_at_once(conn, peer, nursery):
    """The order of the events would be random."""
    del peer.handlers[WRITE]
    async with conn.transaction("s", expected=3) as tx:
        first = Call(nursery, tx.write, TWO[0])
        request = await peer.receive(WRITE)
        with pytest.raises(trio.BusyResourceError, match="another task is writing"):
            await tx.write(TWO[1])
        peer.send(ADDED[0], request.correlation, ADDED[1])
        await first.value()
        answer_all(peer, WRITE, ADDED)
        await tx.write(TWO[1])
    assert tx.result is not None
    assert peer.commands() == [START, WRITE, WRITE, COMMIT]


async def test_the_commit_is_refused_while_another_task_writes(conn, peer, nursery):
    del peer.handlers[WRITE]
    tx = await conn.transaction("s", expected=3).__aenter__()
    writing = Call(nursery, tx.write, TWO)
    request = await peer.receive(WRITE)
    with pytest.raises(trio.BusyResourceError, match="another task is writing"):
        await tx.__aexit__(None, None, None)
    peer.send(ADDED[0], request.correlation, ADDED[1])
    await writing.value()
    assert tx.result is None
    await settle()
    assert peer.commands() == [START, WRITE]


# --- writes with an unknown outcome


async def stay_silent(_):
    await trio.sleep(AT_ONCE.attempt_timeout + 0.1)


async def answer_commit_timeout(peer):
    (request,) = peer.log[-1:]
    answer = schema.TransactionWriteCompleted(transaction_id=7, result=Written.CommitTimeout)
    peer.send(ADDED[0], request.correlation, answer)


@pytest.mark.parametrize("fault", [lose, stay_silent, answer_commit_timeout])
async def test_a_write_without_an_answer_is_never_committed(fault, nursery):
    """The write may have been executed, so it is not retried. Catching the error does not save the transaction."""
    peer = accepting_peer()
    del peer.handlers[WRITE]
    peers = (peer, accepting_peer()) if fault is lose else (peer,)
    async with open_over(*peers) as conn:
        tx = await conn.transaction("s", expected=3).__aenter__()
        writing = Call(nursery, tx.write, TWO)
        await peer.receive(WRITE)
        await fault(peer)
        unknown = await writing.error()
        assert isinstance(unknown, OutcomeUnknown)
        assert unknown.event_ids == tuple(event.id for event in TWO)
        with pytest.raises(InvalidTransaction, match="not answered, so nobody knows which events it has"):
            await tx.write(TWO)
        with pytest.raises(InvalidTransaction, match="begin another"):
            await tx.__aexit__(None, None, None)
        assert tx.result is None
    assert [request.command for peer in peers for request in asked(peer)] == [START, WRITE]


async def test_a_cancelled_write_is_never_committed(conn, peer):
    peer.handlers[WRITE] = lambda request: None
    tx = await conn.transaction("s", expected=3).__aenter__()
    with trio.move_on_after(1):
        await tx.write(TWO)
    with pytest.raises(InvalidTransaction, match="a write was cancelled"):
        await tx.__aexit__(None, None, None)
    await settle()
    assert peer.commands() == [START, WRITE]


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ((Command.BAD_REQUEST, b"what?"), BadRequest),
        ((WRITE + 1, schema.TransactionWriteCompleted(result=Written.AccessDenied)), AccessDenied),
    ],
)
async def test_a_refused_write_added_nothing(conn, peer, answer, error):
    async with conn.transaction("s", expected=3) as tx:
        answer_all(peer, WRITE, answer)
        with pytest.raises(error):
            await tx.write(new_events(5))
        answer_all(peer, WRITE, ADDED)
        await tx.write(TWO)
    assert tx.result == WriteResult(4, 5, Position(9, 9))


async def test_a_write_that_was_never_sent_added_nothing(nursery):
    peer, second = accepting_peer(), accepting_peer()
    settings = AT_ONCE.replace(operation_timeout=10, heartbeat_timeout=100)
    async with open_over(peer, second, settings=settings) as conn, conn.transaction("s", expected=3) as tx:
        await block_writer(peer)
        writing = Call(nursery, tx.write, TWO)
        assert isinstance(await writing.error(), OperationTimedOut)
        await lose(peer)
        await tx.write(TWO)
    assert [request.command for request in asked(second)] == [WRITE, COMMIT]


# --- over several sessions


@pytest.mark.parametrize(
    ("expected", "again"), [(3, [COMMIT]), (NO_STREAM, [READ_BACKWARD, COMMIT]), (ANY, []), (None, [])]
)
async def test_a_commit_without_an_answer(expected, again, nursery):
    """The expected version decides whether it is retried. The error has the event ids of all writes."""

    async def run():
        tx = conn.continue_transaction(7) if expected is None else conn.transaction("s", expected=expected)
        async with tx:
            await tx.write(TWO[0])
            await tx.write(TWO[1])
        return tx

    peer, second = accepting_peer(), accepting_peer()
    del peer.handlers[COMMIT]
    answer_all(second, READ_BACKWARD, NO_STREAM_YET)
    async with open_over(peer, second) as conn:
        call = Call(nursery, run)
        await peer.receive(COMMIT)
        await lose(peer)
        if again:
            assert (await call.value()).result == WriteResult(4, 5, Position(9, 9))
        else:
            unknown = await call.error()
            assert isinstance(unknown, OutcomeUnknown)
            assert unknown.event_ids == tuple(event.id for event in TWO)
        await conn.ping()
    assert [request.command for request in asked(second) if request.command != Command.PING] == again


def events_page(*found, created):
    """A page of the stream, backwards from 6: numbers and ids of its events, all of them written at this time."""
    ticks = 621_355_968_000_000_000 + int(created * 10_000_000)
    events = [
        schema.EventRecord(event_stream_id="s", event_number=number, event_id=event_id, event_type="t", created=ticks)
        for number, event_id in found
    ]
    return schema.ReadStreamEventsCompleted(
        events=[schema.ResolvedIndexedEvent(event=event) for event in events],
        next_event_number=found[-1][0] - 1,
        last_event_number=6,
    )


async def test_a_lost_commit_is_searched_back_to_the_start_of_the_transaction(nursery):
    """Servers date an event when it is written to a transaction, which may be long before the commit."""
    noon = 1_700_000_000.0
    peer, second = accepting_peer(), Peer()
    del peer.handlers[COMMIT]
    pages = [
        events_page((6, bytes(range(16))), created=noon + 100),
        events_page((5, TWO[1].id_bytes), (4, TWO[0].id_bytes), created=noon),
    ]
    second.handlers[READ_BACKWARD] = lambda request: second.send(READ_BACKWARD + 1, request.correlation, pages.pop(0))

    async def run():
        async with conn.transaction("s", expected=NO_STREAM) as tx:
            await tx.write(TWO)
            await trio.sleep(1000)
        return tx

    started = trio.current_time()
    engine = Engine(
        AT_ONCE, Network(peer, second).connect, TcpTransport(), now=lambda: noon + trio.current_time() - started
    )
    async with open_engine(engine) as conn:
        call = Call(nursery, run)
        await peer.receive(COMMIT)
        await lose(peer)
        assert (await call.value()).result == WriteResult(4, 5, None)
    assert [request.command for request in asked(second)] == [READ_BACKWARD, READ_BACKWARD]


async def test_a_commit_of_fewer_events_than_written_raises_outcome_unknown():
    """Servers up to 5.0 acknowledge first, and lose the write if they are killed: pitfall 52."""
    async with open_to(accepting_peer(committed(4, 4))) as conn:
        with pytest.raises(OutcomeUnknown, match="1 of 2 events were committed") as caught:
            await write_two(conn)
        assert caught.value.event_ids == tuple(event.id for event in TWO)


async def test_a_commit_may_include_events_of_other_connections():
    async with open_to(accepting_peer(committed(4, 9))) as conn:
        tx = await write_two(conn)
        assert tx.result == WriteResult(4, 9, Position(9, 9))


async def test_write_and_commit_fail_after_the_connection_is_closed():
    peer = accepting_peer()
    async with open_connection(MUCH_LATER, connect=peer.connect) as conn:
        tx = conn.transaction("s", expected=3)
        await tx.__aenter__()
    with pytest.raises(ConnectionClosed):
        await tx.write(TWO)
    with pytest.raises(ConnectionClosed):
        await tx.__aexit__(None, None, None)
