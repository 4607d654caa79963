"""A scavenge removes hidden events and changes nothing else."""

from uuid import UUID

import pytest
from trio.testing import wait_all_tasks_blocked

from tests.embedded.raw_client import ADMIN, OPS, Server, connect_raw, new_event, new_events, read_event, read_stream
from trio_extreme.embedded.requests import scavenge_pass
from trio_extreme.embedded.storage.storage import MemoryStorage
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

BACKWARD = Command.READ_STREAM_EVENTS_BACKWARD
Finished = schema.ScavengeDatabaseCompleted.ScavengeResult
Started = schema.ScavengeDatabaseResponse.ScavengeResult


@pytest.fixture(params=["3.9.4", "23.10"])
def server(request):
    return Server(request.param)


def in_log(server, stream="s"):
    """The numbers of a stream's events that are in the log."""
    return [one.event.event_number for one in server.read_log().events if one.event.event_stream_id == stream]


@pytest.mark.parametrize(
    ("metadata", "left"),
    [
        (b'{"$maxCount":2}', [3, 4]),
        (b'{"$tb":3}', [3, 4]),
        (b'{"$maxCount":3,"$tb":1}', [2, 3, 4]),
        (b'{"$maxCount":4,"$tb":4}', [4]),
        # The last event stays even if it is hidden, because it holds the stream's last number.
        (b'{"$tb":5}', [4]),
        (b'{"$tb":1000}', [4]),
        (b'{"$maxCount":9}', [0, 1, 2, 3, 4]),
        (b"no metadata", [0, 1, 2, 3, 4]),
    ],
)
def test_truncated_events_and_earlier_metadata_are_removed(server, metadata, left):
    server.write("s", new_events(5))
    server.set_metadata("s", b'{"$maxCount":1}')
    server.set_metadata("s", metadata)
    before = server.numbers("s")
    server.service.scavenging.begin()
    assert (in_log(server), in_log(server, "$$s")) == (left, [1])
    assert server.numbers("s") == before
    server.set_metadata("s", b"{}")
    assert server.numbers("s") == left


def test_expired_events_are_removed_except_the_last(server):
    of_transaction = [3] if server.store.version.has_scavenge_points else []
    server.write("s", new_events(2))
    # The age of a transaction's events counts from the write, not from the commit.
    transaction = server.begin("s", new_events(1))
    server.clock.seconds += 100
    server.write("s", new_events(1))
    server.commit(transaction)
    server.write("s", new_events(1))
    server.set_metadata("s", b'{"$maxAge":50}')
    server.service.scavenging.begin()
    assert (in_log(server), server.numbers("s")) == ([2, *of_transaction, 4], [2, 4])
    server.clock.seconds += 100
    server.service.scavenging.begin()
    assert (in_log(server), server.numbers("s")) == ([*of_transaction, 4], [])


def test_a_soft_deleted_stream_keeps_its_numbering(server):
    server.write("s", new_events(5))
    server.delete("s")
    server.service.scavenging.begin()
    assert in_log(server) == [4]
    assert server.write("s", new_events(1)).first_event_number == 5
    assert server.numbers("s") == [5]


def test_a_hard_deleted_stream_keeps_its_tombstone_and_last_metadata(server):
    server.write("s", new_events(5))
    for _ in range(2):
        server.set_metadata("s", b'{"$maxCount":9}')
    server.delete("s", hard=True)
    server.service.scavenging.begin()
    (tombstone,) = in_log(server)
    assert tombstone in (2**31 - 1, 2**63 - 1)
    assert in_log(server, "$$s") == [1]
    assert server.write("s", new_events(1)).result == schema.OperationResult.StreamDeleted


def test_numbers_and_positions_stay(server):
    server.write("before", new_events(1))
    positions = [server.write("s", new_events(1)).commit_position for _ in range(5)]
    server.write("after", new_events(1))
    server.set_metadata("s", b'{"$tb":3}')
    by_id = {one.event.event_id: one.commit_position for one in server.read_log().events}
    end = server.store.log.end
    server.service.scavenging.begin()
    events = server.read_log().events
    assert min(one.commit_position for one in events if "$scavenges" in one.event.event_stream_id) == end
    kept = [one for one in events if "$scavenge" not in one.event.event_stream_id]
    assert all(by_id[one.event.event_id] == one.commit_position for one in kept)
    # Removed events do not come back without the limit.
    server.set_metadata("s", b"{}")
    assert (server.numbers("s"), server.read("s").last_event_number) == ([3, 4], 4)
    assert [one.event.event_number for one in server.ask(BACKWARD, read_stream("s", -1)).events] == [4, 3]
    assert (
        server.ask(Command.READ_EVENT, read_event("s", 1)).result == schema.ReadEventCompleted.ReadEventResult.NotFound
    )
    # The positions of removed events are still valid starts.
    for position, left in zip(positions, [2, 2, 2, 2, 1], strict=True):
        events = server.read_log((position, position)).events
        assert [one.event.event_stream_id for one in events].count("s") == left


def test_an_append_is_idempotent_only_for_remaining_events(server):
    events = new_events(3)
    server.write("s", events)
    server.set_metadata("s", b'{"$maxCount":1}')
    server.service.scavenging.begin()
    assert server.write("s", events[2:], 1).last_event_number == 2
    assert server.write("s", events, -1).result == schema.OperationResult.WrongExpectedVersion


@pytest.mark.parametrize("size", [1, 2, 3])
def test_the_result_does_not_depend_on_the_size_of_the_steps(server, size, monkeypatch):
    monkeypatch.setattr(scavenge_pass, "_PAGE", size)
    monkeypatch.setattr(MemoryStorage, "removes_at_once", size)
    for stream in ("s", "t"):
        server.write(stream, new_events(7))
        server.set_metadata(stream, b'{"$maxCount":2}')
    server.service.scavenging.begin()
    assert in_log(server) == in_log(server, "t") == [5, 6]


def test_old_versions_answer_with_the_bytes_saved():
    server = Server("4.1.1")
    first, second = [server.write("s", new_events(1)).commit_position for _ in range(2)]
    server.set_metadata("s", b'{"$maxCount":1}')
    for credentials, saved in ((OPS, second - first), (ADMIN, 0)):
        expected = schema.ScavengeDatabaseCompleted(result=Finished.Success, total_time_ms=1, total_space_saved=saved)
        assert server.ask(Command.SCAVENGE_DATABASE, b"", credentials) == expected


def test_newer_versions_answer_with_a_new_id():
    server = Server("5.0")
    first, second = [server.ask(Command.SCAVENGE_DATABASE, b"", credentials) for credentials in (OPS, ADMIN)]
    assert first.result == second.result == Started.Started
    assert UUID(first.scavengeId) != UUID(second.scavengeId)


@pytest.fixture
async def raw(node, monkeypatch):
    """A connection that has just asked for a scavenge of many steps."""
    monkeypatch.setattr(scavenge_pass, "_PAGE", 1)
    node.store.append("s", -2, new_events(20))
    node.store.append("$$s", -2, [new_event("$metadata", b'{"$maxCount":1}')])
    raw = await connect_raw(node)
    await raw.send(Command.SCAVENGE_DATABASE, b"", ADMIN)
    return raw


@pytest.mark.parametrize("version", ["4.1.1", "5.0"])
async def test_a_node_answers_during_a_scavenge(node, raw, version):
    await raw.send(Command.SCAVENGE_DATABASE, b"", ADMIN)
    await raw.send(Command.PING, b"x")
    first, second, third = [reply.message for reply in await raw.receive_for(1)]
    if version == "4.1.1":
        assert (first.result, second, third.result) == (Finished.InProgress, b"x", Finished.Success)
    else:
        assert (first.result, second.result, third) == (Started.Started, Started.InProgress, b"x")
        assert first.scavengeId == second.scavengeId
    assert len(node.store.records("s")) == 1


@pytest.mark.parametrize("version", ["4.1.1"])
async def test_a_killed_node_forgets_its_scavenge(node, raw):
    await wait_all_tasks_blocked()
    node.faults.restart()
    assert await raw.receive_for(1) == [None]
    assert len(node.store.records("s")) == 20
    reply = await (await connect_raw(node)).ask(Command.SCAVENGE_DATABASE)
    assert (reply.message.result, len(node.store.records("s"))) == (Finished.Success, 1)
