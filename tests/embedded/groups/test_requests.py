"""Requests about groups: their answers, access rights and stored settings."""

import json

import pytest
import trio

from tests.embedded.groups.competing import (
    ACK,
    APPEARED,
    CHECKPOINTS,
    CONFIRMED,
    CONNECT,
    CREATE,
    DELETE,
    DROPPED,
    NAK,
    PARKED,
    UNSUBSCRIBE,
    UPDATE,
    NakAction,
    Worker,
    ack,
    connect,
    create,
    create_group,
    delete_group,
    event_data,
    nak,
    tick,
    update,
    worker_with_events,
)
from tests.embedded.raw_client import ADMIN, append, connect_raw, new_event, new_events, new_id, pack, read_stream
from trio_extreme.embedded import open_node, run_inline
from trio_extreme.embedded.requests.acl import User
from trio_extreme.embedded.storage.reading import StreamResult
from trio_extreme.embedded.versions import VERSIONS
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

Created = schema.CreatePersistentSubscriptionCompleted.CreatePersistentSubscriptionResult
Updated = schema.UpdatePersistentSubscriptionCompleted.UpdatePersistentSubscriptionResult
CONFIGURATION = "$persistentSubscriptionConfig"
JANE, OPS = Credentials("jane", "secret"), Credentials("ops", "changeit")


@pytest.mark.parametrize("version", VERSIONS)
def test_an_invalid_stream_or_strategy_is_refused(server, version):
    for changes in ({"event_stream_id": ""}, {"event_stream_id": "$all"}, {"named_consumer_strategy": "Random"}):
        reply = server.ask(CREATE, create(**changes))
        assert (reply.result, bool(reply.reason)) == (Created.Fail, True)
    create_group(server)
    worker = Worker(server)
    reply = server.ask(UPDATE, update(named_consumer_strategy="Random"))
    assert (reply.result, reply.reason) == (Updated.Fail, "Consumer strategy Random does not exist.")
    server.write("jobs", new_events(1))
    assert worker.numbers() == [0]


def test_prefer_round_robin_chooses_the_default_strategy(server):
    for prefers, name in ((True, "RoundRobin"), (False, "DispatchToSingle")):
        create_group(server, subscription_group_name=name, prefer_round_robin=prefers, named_consumer_strategy="")
        group = server.service.groups.find("jobs", name)
        assert group.settings.named_consumer_strategy == name


def test_old_servers_accept_senseless_settings(server):
    server.write("jobs", new_events(3))
    senseless = [
        {"buffer_size": 0},
        {"read_batch_size": 600},
        {"start_from": -5},
        {"message_timeout_milliseconds": -1},
        {"checkpoint_max_count": -1, "checkpoint_min_count": -1},
        {"max_retry_count": -1},
        {"read_batch_size": -7},
    ]
    for number, changes in enumerate(senseless):
        create_group(server, subscription_group_name=f"{number}", **changes)
        worker = Worker(server, key=f"jobs::{number}")
        tick(server)
        reads_nothing = changes.keys() & {"buffer_size", "start_from"} or changes.get("read_batch_size") == 600
        assert worker.numbers()[:3] == ([] if reads_nothing else [0, 1, 2])


@pytest.mark.parametrize("version", VERSIONS)
def test_only_privileged_users_change_groups(server, version):
    server.users["jane"] = User("secret", ("staff",))
    create_group(server)
    results = {None: 3, JANE: 3, OPS: 3 if version in ("3.9.4", "4.1.1") else 0, ADMIN: 0}
    for credentials, result in results.items():
        for command, message in (
            (CREATE, create(subscription_group_name=credentials.login if credentials else "nobody")),
            (UPDATE, update()),
            (DELETE, delete_group(credentials.login if credentials else "group")),
        ):
            assert server.ask(command, message, credentials).result == result
    if version == "4.1.1":
        server.write("$settings", [new_event("$settings", b'{"$systemStreamAcl":{"$w":"staff"}}')])
        assert server.ask(UPDATE, update(), JANE).result == 0


def test_malformed_requests_get_bad_request(server):
    create_group(server)
    for message in (connect(-1), connect(group=""), connect(stream="")):
        assert server.ask_as_new_client(CONNECT, message, ADMIN).command == Command.BAD_REQUEST
    for command, message in ((ACK, ack([])), (NAK, nak([])), (ACK, ack([b"short"])), (NAK, nak([b"short"]))):
        assert server.ask_as_new_client(command, message, ADMIN).command == Command.BAD_REQUEST
    worker = Worker(server)
    worker.send(CONNECT, connect())
    assert worker.caller.replies.popleft().command == Command.BAD_REQUEST


def test_acks_naks_and_unsubscribes_for_unknown_ids_get_no_reply(server):
    create_group(server)
    for key in ("jobs::none", "jobs::group"):
        for command, message in ((ACK, ack([bytes(16)], key)), (NAK, nak([bytes(16)], 77, key)), (UNSUBSCRIBE, b"")):
            server.caller.send(pack(command, message, ADMIN))
    assert not server.caller.replies


def test_unsubscribing_a_consumer_keeps_a_live_subscription_of_its_connection(server):
    create_group(server)
    worker = Worker(server)
    worker.caller.ask(Command.SUBSCRIBE_TO_STREAM, schema.SubscribeToStream(event_stream_id="jobs"), ADMIN)
    server.write("jobs", new_events(1))
    assert sorted(reply.command for reply in worker.caller.replies) == [Command.STREAM_EVENT_APPEARED, APPEARED]
    worker.caller.replies.clear()
    worker.unsubscribe()
    server.write("jobs", new_events(1))
    assert [reply.command for reply in worker.caller.replies] == [Command.STREAM_EVENT_APPEARED]


def test_an_updated_group_resumes_from_its_checkpoint(server):
    worker = worker_with_events(server, 6, size=4)
    worker.ack(0, 1)
    tick(server)
    worker.numbers()
    worker.ack(2)
    assert server.ask(UPDATE, update(start_from=5)).result == 0
    assert Worker(server).take() == [(2, 0), (3, 0), (4, 0), (5, 0)]


def test_a_recreated_group_has_no_checkpoint_and_no_parked_events(server):
    worker = worker_with_events(server, 3)
    worker.ack(0)
    worker.nak(1, action=NakAction.Park)
    tick(server)
    assert server.ask(DELETE, delete_group()).result == 0
    for stream in (CHECKPOINTS, PARKED):
        assert server.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream(stream)).result == StreamResult.NoStream
    create_group(server)
    worker = Worker(server)
    assert worker.take() == [(0, 0), (1, 0), (2, 0)]
    worker.nak(2, action=NakAction.Park)
    worker.ack(0, 1)
    tick(server)
    seen = server.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream(PARKED)).events
    assert [event.event.data for event in seen] == [b"2@jobs"]
    create_group(server, subscription_group_name="other")
    assert server.ask(UPDATE, update()).result == 0
    assert Worker(server).take() == []


def test_settings_are_stored_in_the_format_of_real_servers(server):
    create_group(server)
    create_group(server, subscription_group_name="second", message_timeout_milliseconds=0)
    (_, data) = event_data(server, CONFIGURATION)
    document = json.loads(data)
    assert (document["version"], document["updatedBy"]) == ("2", "admin")
    assert document["entries"][0] == {
        "stream": "jobs",
        "group": "group",
        "messageTimeout": 10_000,
        "liveBufferSize": 500,
        "historyBufferSize": 500,
        "maxRetryCount": 2,
        "readBatchSize": 20,
        "preferRoundRobin": True,
        "checkPointAfter": 1000,
        "minCheckPointCount": 1,
        "maxCheckPointCount": 500,
        "namedConsumerStrategy": "RoundRobin",
    }
    server.service.groups.load()
    assert repr(server.service.groups) == "<Groups: 2 groups, 0 consumers>"
    group = server.service.groups.find("jobs", "second")
    expected = create(subscription_group_name="second", message_timeout_milliseconds=0)
    for field in expected.DESCRIPTOR.fields_by_name:
        assert getattr(group.settings, field) == getattr(expected, field)


@pytest.mark.parametrize(("version", "shown"), [("4.1.1", [0, 1, 2]), ("5.0", [1, 2]), ("23.10", [1, 2])])
def test_only_the_last_two_lists_of_groups_are_shown_from_5_0_on(server, shown):
    for name in "abc":
        create_group(server, subscription_group_name=name)
    page = server.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream(CONFIGURATION))
    assert [event.event.event_number for event in page.events] == shown
    limits = [record.event.data for record in server.service.store.records(f"$${CONFIGURATION}")]
    assert limits == ([] if 0 in shown else [b'{"$maxCount":2}'])


@pytest.mark.parametrize(("version", "is_deleted"), [("4.1.1", True), ("5.0", True), ("23.10", False)])
def test_the_streams_of_a_deleted_group_are_deleted_even_if_they_never_existed(server, is_deleted):
    create_group(server)
    assert server.ask(DELETE, delete_group()).result == 0
    assert [server.service.store.is_soft_deleted(stream) for stream in (CHECKPOINTS, PARKED)] == [is_deleted] * 2


INVALID_CONFIGURATIONS = [
    *(b"", b"\xff", b"[]", b"{}", b'{"entries":1}', b'{"entries":[1]}', b'{"entries":[{"stream":7}]}', b"[" * 100_000),
    b'{"entries":[{"stream":"s","group":"g","namedConsumerStrategy":"Random"}]}',
    b'{"entries":[{"filter":{"x":1}}]}',
    b'{"entries":[{"namedConsumerStrategy":"Pinned","filter":{"data":["("]}}]}',
]


@pytest.mark.parametrize("data", INVALID_CONFIGURATIONS, ids=range(len(INVALID_CONFIGURATIONS)))
def test_an_invalid_stored_configuration_loads_no_groups(server, data):
    create_group(server)
    server.write(CONFIGURATION, [new_event("anything", data)])
    server.service.groups.load()
    assert repr(server.service.groups) == "<Groups: 0 groups, 0 consumers>"


@pytest.mark.parametrize("data", [b"", b"null", b'"x"', b"-3", b"[]", b"9" * 30, b"1e999", b"true"], ids=range(8))
def test_an_invalid_stored_checkpoint_is_ignored(server, data):
    server.write("jobs", new_events(2))
    server.write(CHECKPOINTS, [new_event("anything", data)])
    create_group(server)
    assert Worker(server).numbers() == ([] if data == b"true" else [0, 1])


async def test_a_node_ticks_while_it_has_groups(node, raw):
    await raw.ask(CREATE, create(message_timeout_milliseconds=1500))
    await raw.ask(CONNECT, connect())
    await raw.send(Command.WRITE_EVENTS, append("jobs", new_events(1)), ADMIN)
    began = trio.current_time()
    pushes = []
    while len(pushes) < 3:
        reply = await raw.receive()
        if reply.command == APPEARED:
            pushes.append((round(trio.current_time() - began, 6), reply.message.retryCount))
    assert pushes == [(0, 0), (2, 1), (4, 2)]
    await raw.ask(DELETE, delete_group())
    await trio.sleep(2)
    assert not node._scheduler._calls


async def test_events_do_not_time_out_during_a_pause(node, raw):
    """A timely ack stays unread until the node resumes."""
    await raw.ask(CREATE, create(message_timeout_milliseconds=1500, max_retry_count=3))
    await raw.ask(Command.WRITE_EVENTS, append("jobs", new_events(2)))
    replies = [await raw.ask(CONNECT, connect()), *await raw.receive_for(0.1)]
    ids = [reply.message.event.event.event_id for reply in replies[1:] if reply]
    node.faults.pause()
    await raw.send(ACK, ack(ids[:1]), ADMIN)
    assert await raw.receive_for(60) == []
    node.faults.resume()
    replies = await raw.receive_for(1.5)
    pushed = [reply.message for reply in replies if reply and reply.command == APPEARED]
    assert [(push.event.event.event_number, push.retryCount) for push in pushed] == [(1, 1)]
    assert node.store.last_number(PARKED) == -1


@pytest.mark.parametrize("command", [CONNECT, ACK])
async def test_faults_on_answers_ignore_pushed_events(node, raw, command):
    """Pushed events share the correlation id of the request and of its acks."""
    await raw.ask(CREATE, create())
    await raw.ask(Command.WRITE_EVENTS, append("jobs", new_events(3)))
    node.faults.answer_twice(Command(command), count=2)
    correlation = new_id()
    await raw.stream.send_all(pack(CONNECT, connect(2), ADMIN, correlation))
    replies = [reply for reply in await raw.receive_for(0.1) if reply]
    await raw.stream.send_all(pack(ACK, ack([replies[-1].message.event.event.event_id]), ADMIN, correlation))
    commands = [reply.command for reply in (*replies, *await raw.receive_for(0.1)) if reply]
    assert commands == [CONFIRMED] * (2 if command == CONNECT else 1) + [APPEARED] * 3


async def test_a_group_in_a_file_resumes_from_its_checkpoint(tmp_path, autojump_clock):
    path = tmp_path / "node.db"
    async with open_node(port=None, path=path, run_sync=run_inline) as node:
        raw = await connect_raw(node)
        await raw.ask(CREATE, create())
        await raw.ask(Command.WRITE_EVENTS, append("jobs", new_events(5)))
        replies = [await raw.ask(CONNECT, connect(3)), *await raw.receive_for(0.1)]
        ids = [reply.message.event.event.event_id for reply in replies[1:] if reply]
        await raw.send(ACK, ack(ids[:2]), ADMIN)
        await trio.sleep(1.5)
    async with open_node(port=None, path=path, run_sync=run_inline) as node:
        for _ in range(2):
            raw = await connect_raw(node)
            replies = [await raw.ask(CONNECT, connect()), *await raw.receive_for(0.1)]
            pushed = [reply.message for reply in replies[1:] if reply]
            assert [(push.event.event.event_number, push.retryCount) for push in pushed] == [(2, 0), (3, 0), (4, 0)]
            assert node._service.groups.find("jobs", "group").rate > 0
            node.faults.restart()
            await trio.sleep(0.1)


async def test_a_stopping_node_drops_consumers_without_redelivering(node):
    raws = [await connect_raw(node), await connect_raw(node)]
    await raws[0].ask(CREATE, create())
    await raws[0].ask(Command.WRITE_EVENTS, append("jobs", new_events(1)))
    for raw in raws:
        await raw.ask(CONNECT, connect())
    node.faults.restart(graceful=True)
    replies = [[reply.command if reply else None for reply in await raw.receive_for(1)] for raw in raws]
    assert replies == [[APPEARED, DROPPED, None], [DROPPED, None]]


async def test_a_consumer_is_removed_if_its_confirmation_is_dropped(node, raw):
    await raw.ask(CREATE, create(subscriber_max_count=1))
    node.faults.drop_reply(CONNECT)
    await raw.send(CONNECT, connect(), ADMIN)
    assert await raw.receive_for(1) == []
    reply = await raw.ask(CONNECT, connect())
    assert reply.command == CONFIRMED
