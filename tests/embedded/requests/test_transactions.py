"""Explicit transactions, request by request."""

import pytest

from tests.conformance.recorded import load
from tests.embedded.raw_client import OPS, Server, new_event, new_events, write
from tests.embedded.storage.persisting import open_file
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

Result = schema.OperationResult


@pytest.fixture(params=["3.9.4", "23.10"])
def server(request):
    return Server(request.param)


def test_events_are_pushed_at_the_commit(server):
    caller = server.subscribe("s")
    transaction = server.begin("s", new_events(2))
    assert not caller.replies
    reply = server.commit(transaction)
    pushed = caller.pushed()
    assert [one.event.event_number for one in pushed] == [0, 1]
    assert {one.commit_position for one in pushed} == {reply.commit_position}


def test_an_event_is_as_old_as_its_write(server):
    transaction = server.begin("s", new_events(1))
    server.clock.seconds += 1000
    server.commit(transaction)
    (found,) = server.read("s").events
    assert found.event.created_epoch == (server.clock.seconds - 1000) * 1000


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1"])
def test_positions_are_as_far_apart_as_in_a_real_log(version):
    """Compare the distance to the commit, and on 3.9.4, where no other client wrote, to the next transaction."""
    answers = load(version, "transaction").answers
    ids = [int(a.message["transaction_id"]) for a in answers if a.command == "TransactionStartCompleted" and a.message]
    ends = [
        int(a.message["commit_position"]) for a in answers if a.command.startswith("TransactionCommit") and a.message
    ]
    server = Server(version)
    stream = "tx-12345678"
    transaction = server.begin(stream, [new_event("tested", b'{"n":1}') for _ in range(3)], -1)
    reply = server.commit(transaction)
    assert reply.commit_position - transaction == ends[0] - ids[0]
    server.commit(transaction)
    if version == "3.9.4":
        assert server.begin(stream, []) - transaction == ids[1] - ids[0]


def test_a_wrong_version_may_be_right_later(server):
    transaction = server.begin("s", new_events(1), 0)
    assert server.commit(transaction).result == Result.WrongExpectedVersion
    server.write("s", new_events(1))
    assert server.commit(transaction).result == Result.Success
    assert server.numbers("s") == [0, 1]


def test_a_commit_to_a_hard_deleted_stream_is_refused(server):
    transaction = server.begin("s", [])
    server.delete("s", hard=True)
    assert server.commit(transaction).result == Result.StreamDeleted


def test_metadata_applies_from_the_commit_on(server):
    server.write("s", new_events(3))
    transaction = server.begin("$$s", [new_event("$metadata", b'{"$maxCount":1}')])
    assert server.numbers("s") == [0, 1, 2]
    server.commit(transaction)
    assert server.numbers("s") == [2]


def test_after_a_restart_a_commit_is_idempotent_only_with_an_expected_number(server):
    """As with an append: seen on a 4.1.1 that was killed and started again."""
    any_one, none = server.begin("any", new_events(1)), server.begin("none", new_events(1), -1)
    for transaction in (any_one, none):
        server.commit(transaction)
    server.store.restart(crashed=False)
    assert server.commit(any_one).first_event_number == 1
    assert server.commit(none).first_event_number == 0


def test_appending_committed_events_again_is_idempotent(server):
    events = new_events(2)
    transaction = server.begin("s", events)
    server.commit(transaction)
    reply = server.write("s", events, -1)
    assert (reply.result, reply.first_event_number, reply.last_event_number) == (Result.Success, 0, 1)
    assert server.numbers("s") == [0, 1]


def test_a_transaction_outlives_its_connection_and_a_crash(server):
    transaction = server.begin("s", new_events(1))
    server.service.forget(server.caller.client)
    server.caller = server.new_caller()
    server.store.restart(crashed=True)
    server.ask(Command.TRANSACTION_WRITE, write(transaction, new_events(1)))
    assert server.commit(transaction).last_event_number == 1


def test_a_transaction_outlives_its_process(path):
    with open_file(path) as store:
        transaction = store.begin("s", -1)
        store.write(transaction, "s", new_events(2))
    with open_file(path) as store:
        begun = store.begun(transaction)
        assert (begun.event_stream_id, begun.expected_version, store.last_number("s")) == ("s", -1, -1)
        store.write(transaction, "s", new_events(1))
        store.commit(transaction, begun)
        assert [record.number for record in store.records("s")] == [0, 1, 2]


def test_writing_and_committing_need_the_right_to_write(server):
    """Servers up to 5.0 do not check rights on TransactionWrite."""
    server.set_metadata("s", b'{"$acl":{"$w":"$admins"}}')
    transaction, end = server.begin("s", []), server.store.log.end
    assert (server.commit(transaction, OPS).result, server.store.log.end) == (Result.AccessDenied, end)
    reply = server.ask(Command.TRANSACTION_WRITE, write(transaction, new_events(1)), OPS)
    open_to_all = server.store.version.accepts_any_transaction_write
    assert reply.result == (Result.Success if open_to_all else Result.AccessDenied)
    assert server.commit(transaction).result == Result.Success
    assert server.numbers("s") == ([0] if open_to_all else [])


def test_the_position_of_an_event_is_no_transaction_id(server):
    event = server.write("s", new_events(1)).commit_position
    end = server.store.log.end
    reply = server.ask(Command.TRANSACTION_WRITE, write(event, new_events(1)))
    assert reply.result == (
        Result.Success if server.store.version.accepts_any_transaction_write else Result.AccessDenied
    )
    assert server.commit(event).result == Result.AccessDenied
    assert server.store.log.end == end
    assert server.numbers("s") == [0]
