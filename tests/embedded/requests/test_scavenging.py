"""A scavenge removes hidden events and changes nothing else."""

from uuid import UUID

import pytest
from trio.testing import wait_all_tasks_blocked

from tests.embedded.scavenging import scavenge
from tests.embedded.talk import (
    ADMIN,
    Clock,
    Desk,
    append,
    begin,
    commit,
    delete,
    new_event,
    new_events,
    read_event,
    read_log,
    read_stream,
    talk_to,
    write,
)
from trio_extreme.embedded import open_node
from trio_extreme.embedded.requests import scavenging
from trio_extreme.embedded.storage.storage import MemoryStorage
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

FORWARD, BACKWARD = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_BACKWARD
LOG = Command.READ_ALL_EVENTS_FORWARD
OPS, OTHER = Credentials("ops", "changeit"), Credentials("other", "secret")
Finished = schema.ScavengeDatabaseCompleted.ScavengeResult
Started = schema.ScavengeDatabaseResponse.ScavengeResult


@pytest.fixture(params=["3.9.4", "23.10"])
def desk(request):
    return Desk(request.param)


def limit(desk, stream, metadata):
    desk.write(f"$${stream}", [new_event("$metadata", metadata)])


def in_log(desk, stream="s"):
    """The numbers of a stream's events that are in the log."""
    events = desk.ask(LOG, read_log(size=4096)).events
    return [one.event.event_number for one in events if one.event.event_stream_id == stream]


def visible(desk, stream="s"):
    return [one.event.event_number for one in desk.ask(FORWARD, read_stream(stream)).events]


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
def test_what_truncation_hides(desk, metadata, left):
    desk.write("s", new_events(5))
    limit(desk, "s", metadata)
    before = visible(desk)
    scavenge(desk.store)
    assert in_log(desk) == left
    assert visible(desk) == before


def test_what_has_expired():
    desk = Desk(clock=(clock := Clock()))
    desk.write("s", new_events(2))
    clock.seconds += 100
    desk.write("s", new_events(1))
    limit(desk, "s", b'{"$maxAge":50}')
    assert scavenge(desk.store) > 0
    assert in_log(desk) == visible(desk) == [2]
    clock.seconds += 100
    scavenge(desk.store)
    # It has expired too, and stays in the log.
    assert (in_log(desk), visible(desk)) == ([2], [])


def test_what_has_expired_among_what_has_not():
    """The age of a transaction's events counts from the write, not from the commit."""
    desk = Desk(clock=(clock := Clock()))
    transaction = desk.ask(Command.TRANSACTION_START, begin("s")).transaction_id
    desk.ask(Command.TRANSACTION_WRITE, write(transaction, new_events(1)))
    clock.seconds += 100
    desk.write("s", new_events(1))
    desk.ask(Command.TRANSACTION_COMMIT, commit(transaction))
    desk.write("s", new_events(1))
    limit(desk, "s", b'{"$maxAge":50}')
    scavenge(desk.store)
    assert in_log(desk) == [0, 2]


def test_a_stream_that_was_soft_deleted(desk):
    desk.write("s", new_events(5))
    desk.ask(Command.DELETE_STREAM, delete("s"))
    scavenge(desk.store)
    assert in_log(desk) == [4]
    # Numbering continues.
    assert desk.write("s", new_events(1)).first_event_number == 5
    assert visible(desk) == [5]


def test_a_stream_that_was_hard_deleted(desk):
    """The tombstone and the last metadata stay."""
    desk.write("s", new_events(5))
    for _ in range(2):
        limit(desk, "s", b'{"$maxCount":9}')
    desk.ask(Command.DELETE_STREAM, delete("s", hard=True))
    scavenge(desk.store)
    (tombstone,) = in_log(desk)
    assert tombstone in (2**31 - 1, 2**63 - 1)
    assert in_log(desk, "$$s") == [1]
    assert desk.write("s", new_events(1)).result == schema.OperationResult.StreamDeleted


def test_earlier_metadata(desk):
    for count in (3, 2, 1):
        limit(desk, "s", b'{"$maxCount":%d}' % count)
    scavenge(desk.store)
    assert in_log(desk, "$$s") == [2]
    assert desk.store.metadata("s").max_count == 1


def test_numbers_and_positions_stay(desk):
    desk.write("before", new_events(1))
    positions = [desk.write("s", new_events(1)).commit_position for _ in range(5)]
    desk.write("after", new_events(1))
    limit(desk, "s", b'{"$tb":3}')
    places = {one.event.event_id: one.commit_position for one in desk.ask(LOG, read_log()).events}
    end, last = desk.store.log.end, desk.store.log.last
    scavenge(desk.store)
    assert (desk.store.log.end, desk.store.log.last) == (end, last)
    page = desk.ask(LOG, read_log())
    assert all(places[one.event.event_id] == one.commit_position for one in page.events)
    assert [one.event.event_number for one in desk.ask(FORWARD, read_stream("s", 0)).events] == [3, 4]
    # The positions of removed events are still valid starts.
    for position, left in zip(positions, [2, 2, 2, 2, 1], strict=True):
        events = desk.ask(LOG, read_log((position, position))).events
        assert [one.event.event_stream_id for one in events].count("s") == left


def test_what_was_taken_out_does_not_come_back(desk):
    desk.write("s", new_events(5))
    limit(desk, "s", b'{"$tb":3}')
    scavenge(desk.store)
    limit(desk, "s", b"{}")
    assert visible(desk) == [3, 4]
    assert [one.event.event_number for one in desk.ask(BACKWARD, read_stream("s", -1)).events] == [4, 3]
    result = schema.ReadEventCompleted.ReadEventResult.NotFound
    assert desk.ask(Command.READ_EVENT, read_event("s", 1)).result == result
    assert desk.ask(FORWARD, read_stream("s")).last_event_number == 4


def test_an_append_that_is_repeated_finds_what_is_left(desk):
    events = new_events(3)
    desk.write("s", events)
    limit(desk, "s", b'{"$maxCount":1}')
    scavenge(desk.store)
    assert desk.write("s", events[2:], 1).last_event_number == 2
    assert desk.write("s", events, -1).result == schema.OperationResult.WrongExpectedVersion


def test_what_it_saves_is_what_it_took_out(desk):
    first, second = [desk.write("s", new_events(1)).commit_position for _ in range(2)]
    limit(desk, "s", b'{"$maxCount":1}')
    assert scavenge(desk.store) == second - first


@pytest.mark.parametrize("size", [1, 2, 3])
def test_bit_by_bit(desk, size, monkeypatch):
    monkeypatch.setattr(scavenging, "_PAGE", size)
    monkeypatch.setattr(MemoryStorage, "removes_at_once", size)
    for stream in ("s", "t"):
        desk.write(stream, new_events(7))
        limit(desk, stream, b'{"$maxCount":2}')
    scavenge(desk.store)
    assert in_log(desk) == in_log(desk, "t") == [5, 6]


def test_the_answer_when_it_is_finished():
    desk = Desk("4.1.1")
    desk.write("s", new_events(5))
    limit(desk, "s", b'{"$maxCount":1}')
    for credentials, saved in ((OPS, True), (ADMIN, False)):
        reply = desk.ask(Command.SCAVENGE_DATABASE, b"", credentials)
        assert isinstance(reply, schema.ScavengeDatabaseCompleted)
        assert (reply.result, reply.HasField("error"), reply.total_time_ms) == (Finished.Success, False, 1)
        assert bool(reply.total_space_saved) is saved
    assert in_log(desk) == [4]


def test_the_answer_when_it_has_begun():
    desk = Desk("5.0")
    desk.write("s", new_events(5))
    limit(desk, "s", b'{"$maxCount":1}')
    ids = set()
    for credentials in (OPS, ADMIN):
        reply = desk.ask(Command.SCAVENGE_DATABASE, b"", credentials)
        assert isinstance(reply, schema.ScavengeDatabaseResponse)
        assert reply.result == Started.Started
        ids.add(UUID(reply.scavengeId))
    assert len(ids) == 2
    assert in_log(desk) == [4]


@pytest.mark.parametrize("version", ["4.1.1", "5.0"])
async def test_a_node_answers_during_a_scavenge(version, monkeypatch, autojump_clock):
    monkeypatch.setattr(scavenging, "_PAGE", 1)
    async with open_node(port=None, version=version) as node:
        talk = await talk_to(node)
        await talk.ask(Command.WRITE_EVENTS, append("s", new_events(20)))
        await talk.ask(Command.WRITE_EVENTS, append("$$s", [new_event("$metadata", b'{"$maxCount":1}')]))
        for _ in range(2):
            await talk.tell(Command.SCAVENGE_DATABASE, b"", credentials=ADMIN)
        await talk.tell(Command.PING, b"x")
        replies = [reply for reply in await talk.hear_for(1) if reply]
        results = [reply.message.result for reply in replies if reply.command != Command.PONG]
        if version == "4.1.1":
            # The first is answered when it has finished.
            assert [reply.command for reply in replies][1] == Command.PONG
            assert results == [Finished.InProgress, Finished.Success]
        else:
            assert results == [Started.Started, Started.InProgress]
            assert replies[0].message.scavengeId == replies[1].message.scavengeId
        assert len(node.store.records("s")) == 1


async def test_a_killed_node_forgets_its_scavenge(monkeypatch, autojump_clock):
    monkeypatch.setattr(scavenging, "_PAGE", 1)
    async with open_node(port=None) as node:
        talk = await talk_to(node)
        await talk.ask(Command.WRITE_EVENTS, append("s", new_events(20)))
        await talk.ask(Command.WRITE_EVENTS, append("$$s", [new_event("$metadata", b'{"$maxCount":1}')]))
        await talk.tell(Command.SCAVENGE_DATABASE, b"", credentials=ADMIN)
        await wait_all_tasks_blocked()
        node.faults.restart()
        assert await talk.hear_for(1) == [None]
        assert len(node.store.records("s")) == 20
        reply = await (await talk_to(node)).ask(Command.SCAVENGE_DATABASE, b"", credentials=ADMIN)
        assert reply.message.result == Finished.Success
        assert len(node.store.records("s")) == 1
