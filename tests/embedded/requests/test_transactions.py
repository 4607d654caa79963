"""Explicit transactions, request by request."""

import pytest

from tests.conformance.recorded import load
from tests.embedded.talk import (
    ADMIN,
    Clock,
    Desk,
    begin,
    commit,
    delete,
    new_event,
    new_events,
    pack,
    read_stream,
    subscribe,
    write,
)
from trio_extreme.embedded.storage.sqlite_storage import SqliteStorage
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import find_version
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

Result = schema.OperationResult
FORWARD, BACKWARD = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_BACKWARD
OPS = Credentials("ops", "changeit")


@pytest.fixture(params=["3.9.4", "23.10"])
def desk(request):
    return Desk(request.param)


def started(desk, stream="s", expected=-2):
    reply = desk.ask(Command.TRANSACTION_START, begin(stream, expected))
    assert reply.result == Result.Success
    return reply.transaction_id


def added(desk, transaction, events):
    reply = desk.ask(Command.TRANSACTION_WRITE, write(transaction, events))
    assert (reply.result, reply.transaction_id) == (Result.Success, transaction)


def committed(desk, transaction):
    reply = desk.ask(Command.TRANSACTION_COMMIT, commit(transaction))
    assert reply.transaction_id == transaction
    return reply


def numbers(desk, stream="s"):
    return [one.event.event_number for one in desk.ask(FORWARD, read_stream(stream)).events]


def test_subscribers_hear_of_it_at_the_commit(desk):
    caller = desk.new_caller()
    caller.tell(pack(Command.SUBSCRIBE_TO_STREAM, subscribe("s"), ADMIN))
    caller.replies.clear()
    transaction = started(desk)
    added(desk, transaction, new_events(2))
    assert not caller.replies
    reply = committed(desk, transaction)
    pushed = [reply.message.event for reply in caller.replies]
    assert [one.event.event_number for one in pushed] == [0, 1]
    assert {one.commit_position for one in pushed} == {reply.commit_position}


def test_an_event_is_as_old_as_its_write():
    clock = Clock()
    desk = Desk(clock=clock)
    transaction = started(desk)
    added(desk, transaction, new_events(1))
    clock.seconds += 1000
    committed(desk, transaction)
    (found,) = desk.ask(FORWARD, read_stream("s")).events
    assert found.event.created_epoch == (clock.seconds - 1000) * 1000


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1"])
def test_places_are_as_far_apart_as_in_a_real_log(version):
    """Compare the distance to the commit, and on 3.9.4, where no other client wrote, to the next transaction."""
    answers = load(version, "transaction").answers
    ids = [int(a.message["transaction_id"]) for a in answers if a.command == "TransactionStartCompleted" and a.message]
    ends = [
        int(a.message["commit_position"]) for a in answers if a.command.startswith("TransactionCommit") and a.message
    ]
    desk = Desk(version)
    stream = "tx-12345678"
    transaction = started(desk, stream, -1)
    added(desk, transaction, [new_event("tested", b'{"n":1}') for _ in range(3)])
    reply = committed(desk, transaction)
    assert reply.commit_position - transaction == ends[0] - ids[0]
    committed(desk, transaction)
    if version == "3.9.4":
        assert started(desk, stream) - transaction == ids[1] - ids[0]


def test_a_wrong_version_may_be_right_later(desk):
    transaction = started(desk, expected=0)
    added(desk, transaction, new_events(1))
    assert committed(desk, transaction).result == Result.WrongExpectedVersion
    desk.write("s", new_events(1))
    assert committed(desk, transaction).result == Result.Success
    assert numbers(desk) == [0, 1]


def test_a_stream_that_was_hard_deleted(desk):
    transaction = started(desk)
    desk.ask(Command.DELETE_STREAM, delete("s", hard=True))
    assert committed(desk, transaction).result == Result.StreamDeleted


def test_metadata_in_a_transaction(desk):
    desk.write("s", new_events(3))
    transaction = started(desk, "$$s")
    added(desk, transaction, [new_event("$metadata", b'{"$maxCount":1}')])
    assert numbers(desk) == [0, 1, 2]
    committed(desk, transaction)
    assert numbers(desk) == [2]


def test_with_any_version_a_restart_makes_it_forget(desk):
    """As with an append: seen on a 4.1.1 that was killed and started again."""
    any_one, none = started(desk, "any"), started(desk, "none", -1)
    for transaction in (any_one, none):
        added(desk, transaction, new_events(1))
        committed(desk, transaction)
    desk.store.restart(crashed=False)
    assert committed(desk, any_one).first_event_number == 1
    assert committed(desk, none).first_event_number == 0


def test_events_of_a_transaction_are_found_by_an_append(desk):
    events = new_events(2)
    transaction = started(desk)
    added(desk, transaction, events)
    committed(desk, transaction)
    reply = desk.write("s", events, -1)
    assert (reply.result, reply.first_event_number, reply.last_event_number) == (Result.Success, 0, 1)
    assert numbers(desk) == [0, 1]


def test_it_outlives_its_connection_and_its_server(desk):
    transaction = started(desk)
    desk.service.hub.forget(desk.caller.client)
    desk.caller = desk.new_caller()
    added(desk, transaction, new_events(1))
    desk.store.restart(crashed=True)
    added(desk, transaction, new_events(1))
    assert committed(desk, transaction).last_event_number == 1


def test_it_outlives_its_process(tmp_path):
    path, version = tmp_path / "events.db", find_version("4.1.1")
    storage = SqliteStorage(path, version)
    store = Store(version, storage=storage)
    transaction = store.begin("s", -1)
    store.write(transaction, "s", new_events(2))
    storage.close()
    storage = SqliteStorage(path, version)
    store = Store(version, storage=storage)
    begun = store.begun(transaction)
    assert (begun.event_stream_id, begun.expected_version) == ("s", -1)
    assert store.last_number("s") == -1
    store.write(transaction, "s", new_events(1))
    store.commit(transaction, begun)
    assert [record.number for record in store.records("s")] == [0, 1, 2]
    storage.close()


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (Command.TRANSACTION_START, begin("")),
        (Command.TRANSACTION_START, begin("s", -3)),
        (Command.TRANSACTION_START, begin("s", -4)),
        (Command.TRANSACTION_WRITE, write(-1, [])),
        (Command.TRANSACTION_WRITE, write(1, [new_event("")])),
        (Command.TRANSACTION_WRITE, write(1, [new_event(id=bytes(16))])),
        (Command.TRANSACTION_COMMIT, commit(-1)),
    ],
)
def test_an_invalid_argument_is_a_bad_request(desk, command, message):
    assert desk.caller.ask(command, message, ADMIN).command == Command.BAD_REQUEST


def protected(desk):
    """Start a transaction on a stream that only admins may write."""
    desk.write("$$s", [new_event("$metadata", b'{"$acl":{"$w":"$admins"}}')])
    return started(desk)


def test_a_client_that_may_not_write_may_not_commit(desk):
    transaction = protected(desk)
    end = desk.store.log.end
    reply = desk.ask(Command.TRANSACTION_COMMIT, commit(transaction), OPS)
    assert reply.result == Result.AccessDenied
    assert desk.store.log.end == end
    assert committed(desk, transaction).result == Result.Success


def test_a_client_that_may_not_write_and_adds_all_the_same(desk):
    """Servers up to 5.0 do not check rights on TransactionWrite."""
    transaction = protected(desk)
    reply = desk.ask(Command.TRANSACTION_WRITE, write(transaction, new_events(1)), OPS)
    open_to_all = desk.store.version.accepts_any_transaction_write
    assert reply.result == (Result.Success if open_to_all else Result.AccessDenied)
    committed(desk, transaction)
    assert numbers(desk) == ([0] if open_to_all else [])


def test_an_id_that_is_an_events_is_no_transactions(desk):
    event = desk.write("s", new_events(1)).commit_position
    end = desk.store.log.end
    reply = desk.ask(Command.TRANSACTION_WRITE, write(event, new_events(1)))
    assert reply.result == (Result.Success if desk.store.version.accepts_any_transaction_write else Result.AccessDenied)
    assert committed(desk, event).result == Result.AccessDenied
    assert desk.store.log.end == end
    assert numbers(desk) == [0]
