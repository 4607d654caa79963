"""Delivery, retries, parking and checkpoints of groups."""

import json
from random import Random

import pytest

from tests.embedded.groups.competing import (
    APPEARED,
    CHECKPOINTS,
    DELETE,
    DROPPED,
    PARKED,
    NakAction,
    Worker,
    create_group,
    delete_group,
    event_data,
    tick,
    worker_with_events,
)
from tests.embedded.raw_client import Server, delete, link, new_event, new_events, new_id, read_stream
from trio_extreme.embedded.requests.clients import Client
from trio_extreme.embedded.versions import VERSIONS
from trio_extreme.wire.commands import Command


def the_group(server):
    return server.service.groups.find("jobs", "group")


def write_linked_events(server, *streams, metadata=b""):
    """An event in each of these, and a link to it in "jobs"."""
    for stream in streams:
        number = server.write(stream, [new_event(metadata=metadata)]).first_event_number
        server.write("jobs", [link(f"{number}@{stream}")])


@pytest.mark.parametrize("resolves", [True, False])
def test_pinned_sends_all_events_of_a_source_stream_to_one_consumer(server, *, resolves):
    create_group(server, named_consumer_strategy="Pinned", resolve_link_tos=resolves)
    first, second = Worker(server, 2), Worker(server, 9)
    write_linked_events(server, "a", "b", "a", "b", "a", "b")
    # The third of the first stream waits for its consumer, and others pass.
    assert (first.numbers(), second.numbers()) == ([0, 2], [1, 3, 5])
    first.ack(0)
    assert (first.numbers(), second.numbers()) == ([4], [])
    first.unsubscribe()
    assert second.take() == [(2, 1), (4, 1)]
    second.ack(1, 3, 5)
    second.unsubscribe()
    third = Worker(server)
    write_linked_events(server, "a")
    assert third.numbers() == [2, 4, 6]


def test_a_new_consumer_takes_its_share_of_the_pinned_streams(server):
    create_group(server, named_consumer_strategy="Pinned", resolve_link_tos=True)
    first = Worker(server)
    write_linked_events(server, "a", "b", "c")
    second = Worker(server)
    write_linked_events(server, "a", "b", "c")
    assert (first.numbers(), second.numbers()) == ([0, 1, 2, 4, 5], [3])


def test_a_stream_may_be_pinned_to_a_consumer_without_room(server):
    create_group(server, named_consumer_strategy="Pinned")
    server.write("jobs", new_events(1))
    worker = Worker(server, 0)
    assert worker.numbers() == []
    other = Worker(server)
    # A new bucket goes to the first consumer, even if it has no room.
    assert (worker.numbers(), other.numbers()) == ([], [])
    worker.unsubscribe()
    assert other.numbers() == [0]


def test_pinned_by_correlation_uses_the_id_in_the_metadata():
    server = Server("20.10")
    create_group(server, named_consumer_strategy="PinnedByCorrelation")
    first, second = Worker(server), Worker(server)
    metadata = [b'{"$correlationId":"x"}', b'{"$correlationId":"y"}', b'{"$correlationId":7}', b"[]", b"\xff", b""]
    server.write("jobs", [new_event(metadata=data) for data in metadata + metadata])
    # Events without a valid correlation id are pinned by stream.
    assert (first.numbers(), second.numbers()) == ([0, 2, 3, 4, 5, 6, 8, 9, 10, 11], [1, 7])


@pytest.mark.parametrize("strategy", ["Pinned", "PinnedByCorrelation"])
def test_dead_links_are_pinned_to_the_stream_they_name(strategy):
    server = Server("20.10")
    create_group(server, named_consumer_strategy=strategy, resolve_link_tos=True)
    first, second = Worker(server), Worker(server)
    server.write("jobs", [link(data) for data in ("0@gone", "0@lost", "1@gone", "1@lost", "nowhere")])
    assert (first.numbers(), second.numbers()) == ([0, 2, 4], [1, 3])


def test_a_duplicate_event_id_takes_room_that_no_ack_frees(server):
    create_group(server)
    worker = Worker(server, 2)
    same = new_id()
    server.write("jobs", [new_event(id=same)])
    server.write("jobs", [new_event(id=same)], expected=0)
    server.write("jobs", new_events(3))
    assert worker.numbers() == [0, 1]
    worker.ack(0)
    worker.ack(1)
    assert worker.numbers() == [2]
    worker.unsubscribe()
    assert Worker(server).take() == [(2, 1), (3, 0), (4, 0)]


def test_a_group_that_starts_past_the_end_skips_earlier_live_events(server):
    server.write("jobs", new_events(5))
    create_group(server, start_from=6)
    worker = Worker(server)
    server.write("jobs", new_events(3))
    assert worker.numbers() == [6, 7]


def test_a_group_with_a_full_buffer_reads_the_rest_later(server):
    create_group(server, buffer_size=10, read_batch_size=4)
    worker = Worker(server, 3)
    server.write("jobs", new_events(50))
    assert repr(the_group(server)) == "<Group jobs::group: 1 consumers, 3 outstanding>"
    assert (the_group(server).backlog.again, the_group(server).backlog.new) == (0, 10)
    got = []
    while numbers := worker.numbers():
        got += numbers
        worker.ack(*numbers)
        if len(got) == 30:
            server.write("jobs", new_events(10))
    assert got == list(range(60))
    assert the_group(server).is_live


def test_truncated_and_expired_events_are_skipped(server):
    server.write("jobs", new_events(30))
    server.write("$$jobs", [new_event("$metadata", b'{"$tb":25}')])
    create_group(server, read_batch_size=5)
    worker = Worker(server)
    assert worker.numbers() == [25, 26, 27, 28, 29]
    server.write("$$jobs", [new_event("$metadata", b'{"$maxAge":10}')])
    server.clock.seconds += 60
    server.write("jobs", new_events(1))
    create_group(server, subscription_group_name="late", read_batch_size=1)
    assert Worker(server, key="jobs::late").numbers() == [30]


def test_many_expired_events_are_skipped_over_several_ticks(server):
    server.write("jobs", new_events(250))
    server.write("$$jobs", [new_event("$metadata", b'{"$maxAge":10}')])
    server.clock.seconds += 60
    server.write("jobs", new_events(1))
    create_group(server, read_batch_size=1, start_from=0)
    worker = Worker(server)
    for expected in ([], [], [250]):
        assert worker.numbers() == expected
        tick(server)


def test_a_soft_deleted_stream_delivers_only_new_events(server):
    server.write("jobs", new_events(3))
    server.ask(Command.DELETE_STREAM, delete("jobs"))
    create_group(server)
    worker = Worker(server)
    assert worker.numbers() == []
    server.write("jobs", new_events(1))
    assert worker.numbers() == [3]


def test_resolved_links_are_acked_by_their_own_ids_and_parked_by_their_targets(server):
    create_group(server, resolve_link_tos=True, checkpoint_after_time=0)
    worker = Worker(server, 1)
    server.write("work", new_events(2))
    server.write("jobs", [link("0@work"), link("7@work"), link("1@work")])
    (push,) = worker.pushed()
    resolved = push.event
    assert (resolved.event.event_stream_id, resolved.link.event_stream_id) == ("work", "jobs")
    worker.ids[0] = resolved.event.event_id
    worker.ack(0)
    assert worker.pushed() == []
    worker.ids[0] = resolved.link.event_id
    worker.ack(0)
    (push,) = worker.pushed()
    assert (push.event.HasField("event"), push.event.link.event_number) == (False, 1)
    worker.nak(1, action=NakAction.Park)
    assert worker.numbers() == [2]
    worker.nak(2, action=NakAction.Park)
    assert event_data(server, PARKED) == [b"7@work", b"1@work"]
    metadata = [json.loads(record.event.metadata) for record in server.store.records(PARKED)]
    assert [one["subscriptionEventNumber"] for one in metadata] == [1, 2]


def test_naks_retry_skip_or_park_by_their_action(server):
    worker = worker_with_events(server, 6, size=5)
    worker.nak(0, action=NakAction.Retry)
    worker.nak(1, action=NakAction.Unknown)
    assert worker.take() == [(0, 1), (1, 1)]
    worker.nak(2, action=NakAction.Skip)
    assert worker.take() == [(5, 0)]
    worker.nak(3, action=NakAction.Stop)
    worker.nak(4, action=NakAction.Park, message="no good")
    worker.nak(1, action=77)
    assert worker.take() == []
    (parked,) = server.store.records(PARKED)
    assert (parked.event.data, parked.event.event_type, parked.event.data_content_type) == (b"4@jobs", "$>", 0)
    assert json.loads(parked.event.metadata) == {
        "added": "2023-11-14T22:13:20.000000+00:00",
        "reason": "Client explicitly NAK'ed message.\nno good",
        "subscriptionEventNumber": 4,
    }
    assert len(the_group(server).outstanding) == 2


def test_a_late_ack_counts_for_the_next_delivery(server):
    create_group(server, message_timeout_milliseconds=1000)
    first, second = Worker(server, 1), Worker(server, 1)
    server.write("jobs", new_events(1))
    assert (first.take(), second.take()) == ([(0, 0)], [])
    tick(server)
    assert (first.take(), second.take()) == ([], [(0, 1)])
    first.ack(0)
    assert len(the_group(server).outstanding) == 0
    assert [consumer.room for consumer in the_group(server).consumers] == [1, 1]
    second.ack(0)
    tick(server)
    assert (first.take(), second.take()) == ([], [])


@pytest.mark.parametrize("version", VERSIONS)
def test_lost_connections_count_as_retries_only_on_later_servers(server, version):
    """Before 20.6 the retry count is reset. Later servers count lost connections and park the event."""
    create_group(server, max_retry_count=2)
    server.write("jobs", new_events(1))
    delivered = []
    for lost in (False, False, False, True, True, True, True):
        worker = Worker(server)
        delivered += [len(worker.pushed())]
        if lost:
            server.service.forget(worker.caller.client)
        else:
            worker.unsubscribe()
    assert delivered == ([1] * 7 if version in ("3.9.4", "4.1.1", "5.0") else [1, 1, 1, 1, 0, 0, 0])
    assert (event_data(server, PARKED) == [b"0@jobs"]) is (delivered[-1] == 0)


def test_a_connection_with_several_consumers_is_lost_once():
    """Its consumers must not pass their events on to each other."""
    server = Server("20.10")
    create_group(server, max_retry_count=1)
    server.write("jobs", new_events(4))
    caller = server.new_caller()
    workers = [Worker(server, 2, caller=caller) for _ in range(5)]
    assert sorted([taken for worker in workers for taken in worker.take()]) == [(n, 0) for n in range(4)]
    caller.replies.clear()
    server.service.forget(caller.client)
    assert not caller.replies
    assert Worker(server).take() == [(n, 1) for n in range(4)]
    assert event_data(server, PARKED) == []


def disconnect_on(worker, command, server, monkeypatch):
    """Break the worker's connection when it is first sent this command."""
    client = worker.caller.client
    reply = Client.reply

    def broken(to, sent, *args):
        reply(to, sent, *args)
        if to is client and sent == command:
            monkeypatch.undo()
            server.service.forget(client)

    monkeypatch.setattr(Client, "reply", broken)


@pytest.mark.parametrize("strategy", ["RoundRobin", "DispatchToSingle", "Pinned"])
def test_a_disconnect_during_a_push_loses_no_event(server, strategy, monkeypatch):
    """The consumer disappears in the middle of `hand_out`. Others must get each of its events once."""
    first = worker_with_events(server, 6, size=3, named_consumer_strategy=strategy)
    disconnect_on(first, APPEARED, server, monkeypatch)
    first.ack(1)
    assert [consumer.client for consumer in the_group(server).consumers] == []
    assert len(the_group(server).outstanding) == 0
    second = Worker(server)
    assert sorted(second.numbers()) == [0, 2, 3, 4, 5]
    assert [consumer.room for consumer in the_group(server).consumers] == [5]


def test_a_disconnect_during_a_drop_removes_all_consumers_of_the_client(server, monkeypatch):
    """It has two consumers; the group of one is deleted."""
    create_group(server)
    create_group(server, subscription_group_name="other")
    worker = Worker(server)
    Worker(server, key="jobs::other", caller=worker.caller)
    disconnect_on(worker, DROPPED, server, monkeypatch)
    assert server.ask(DELETE, delete_group()).result == 0
    other = server.service.groups.find("jobs", "other")
    assert other.consumers == []


def test_a_group_continues_if_its_parked_stream_is_hard_deleted(server):
    server.write(PARKED, new_events(1))
    assert server.ask(Command.DELETE_STREAM, delete(PARKED, hard=True)).result == 0
    worker = worker_with_events(server, 2, size=1)
    worker.nak(0, action=NakAction.Park)
    assert worker.numbers() == [1]


def test_parked_events_are_replayed_as_new_ones_by_the_ids_of_their_links(server):
    worker = worker_with_events(server, 4, checkpoint_after_time=0)
    worker.nak(1, 2, 3, action=NakAction.Park)
    the_group(server).replay(stop_at=2)
    pushes = worker.pushed()
    replayed = [(push.event.event.event_number, push.event.link.event_number, push.retryCount) for push in pushes]
    assert replayed == [(1, 0, 0), (2, 1, 0)]
    visible = server.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream(PARKED)).events
    assert [event.event.data for event in visible] == [b"3@jobs"]
    worker.ids = {number: push.event.link.event_id for number, push in enumerate(pushes)}
    worker.ack(0)
    worker.nak(1, action=NakAction.Park)
    visible = server.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream(PARKED)).events
    assert [event.event.data for event in visible] == [b"3@jobs", b"2@jobs"]
    the_group(server).replay()
    assert [push.event.event.event_number for push in worker.pushed()] == [3, 2]
    the_group(server).replay()
    assert worker.pushed() == []


def test_a_replay_does_not_move_the_checkpoint(server):
    worker = worker_with_events(server, 6)
    worker.nak(0, action=NakAction.Park)
    worker.ack(1, 2, 3, 4, 5)
    tick(server)
    the_group(server).replay()
    tick(server, 5)
    assert event_data(server, CHECKPOINTS) == [b"5"]
    server.service.forget(worker.caller.client)
    assert len(Worker(server).pushed()) == 1


def test_a_timed_checkpoint_needs_the_interval_and_the_minimum_count(server):
    worker = worker_with_events(
        server, 20, size=50, checkpoint_after_time=3000, checkpoint_min_count=2, checkpoint_max_count=100
    )
    worker.ack(0)
    tick(server)
    assert event_data(server, CHECKPOINTS) == []
    worker.ack(1)
    tick(server)
    assert event_data(server, CHECKPOINTS) == [b"1"]
    worker.ack(2, 3, 5)
    for _ in range(2):
        tick(server)
        assert event_data(server, CHECKPOINTS) == [b"1"]
    tick(server)
    assert event_data(server, CHECKPOINTS) == [b"1", b"3"]


def test_a_checkpoint_is_stored_at_once_at_the_maximum_count(server):
    worker = worker_with_events(
        server, 20, size=50, checkpoint_after_time=0, checkpoint_min_count=1, checkpoint_max_count=4
    )
    worker.ack(3, 2, 1)
    tick(server)
    assert event_data(server, CHECKPOINTS) == []
    worker.ack(0)
    assert event_data(server, CHECKPOINTS) == [b"3"]
    worker.nak(*range(4, 9), action=NakAction.Park)
    assert event_data(server, CHECKPOINTS) == [b"3", b"8"]


def test_a_pending_retry_holds_the_checkpoint_back(server):
    worker = worker_with_events(server, 3, size=3)
    worker.ack(0, 2)
    worker.unsubscribe()
    tick(server)
    assert event_data(server, CHECKPOINTS) == [b"0"]
    assert Worker(server).take() == [(1, 1)]


def test_a_waiting_pinned_event_holds_the_checkpoint_back(server):
    create_group(server, named_consumer_strategy="Pinned")
    first, second = Worker(server, 1), Worker(server)
    write_linked_events(server, "a", "b", "a", "b")
    assert (first.numbers(), second.numbers()) == ([0], [1, 3])
    second.ack(1, 3)
    tick(server)
    assert event_data(server, CHECKPOINTS) == []
    first.ack(0)
    tick(server)
    assert event_data(server, CHECKPOINTS) == [b"1"]


def test_acked_events_are_freed_while_an_earlier_one_is_outstanding(server):
    create_group(server)
    worker = Worker(server, 1001)
    for _ in range(4):
        server.write("jobs", new_events(1000))
        worker.ack(*[number for number in worker.numbers() if number])
    outstanding = the_group(server).outstanding
    assert (len(outstanding), len(outstanding._kept_deadlines), outstanding._numbers) == (1, 0, [0])


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "23.10"])
@pytest.mark.parametrize("strategy", ["RoundRobin", "DispatchToSingle", "Pinned"])
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 10))])
def test_every_event_is_handled_or_parked_after_random_steps(server, strategy, seed):
    random, workers, handled = Random(seed), [], set()
    limits = {"buffer_size": random.choice((5, 50)), "read_batch_size": 4, "max_retry_count": random.choice((0, 3))}
    create_group(server, named_consumer_strategy=strategy, message_timeout_milliseconds=3000, **limits)
    for _ in range(150):
        take_random_step(server, random, workers, handled)
        for consumer in the_group(server).consumers:
            assert 0 <= consumer.room == consumer.size - len(consumer.held)
    for worker in workers:
        worker.unsubscribe()
    last = Worker(server, 1000)
    while numbers := last.numbers():
        last.ack(*numbers)
        handled.update(numbers)
        tick(server)
    parked = {int(data.partition(b"@")[0]) for data in event_data(server, PARKED)}
    assert handled | parked == set(range(server.store.last_number("jobs") + 1))
    assert len(the_group(server).outstanding) == len(the_group(server).backlog) == 0


def take_random_step(server, random, workers, handled):  # noqa: C901 - one branch for each step
    step = random.choice(("write", "write", "join", "tick", "leave", "lose", "answer", "answer", "answer", "restart"))
    if step == "write":
        server.write("jobs", new_events(random.randrange(1, 7)))
    elif step == "join":
        workers.append(Worker(server, random.randrange(1, 6)))
    elif step == "tick":
        tick(server, random.choice((1.0, 4.0)))
    elif step == "restart" and random.random() < 0.2:
        server.service.groups.load()
        workers.clear()
    elif step == "leave" and workers:
        workers.pop(random.randrange(len(workers))).unsubscribe()
    elif step == "lose" and workers:
        server.service.forget(workers.pop(random.randrange(len(workers))).caller.client)
    elif step == "answer" and workers:
        # Ack or nak recent events, which may have timed out.
        worker, action = random.choice(workers), random.choice((None, None, *NakAction))
        worker.pushed()
        numbers = [*worker.ids][-3:]
        if numbers and action is None:
            worker.ack(*numbers)
        elif numbers:
            worker.nak(*numbers, action=action)
        if action in (None, NakAction.Skip, NakAction.Stop):
            handled.update(numbers)
