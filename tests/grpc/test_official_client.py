"""Programs that use kurrentdbclient, the official Python client, against the fixture `event_store_server`."""

import asyncio
import inspect
import json
import ssl
from itertools import islice
from pathlib import Path

import kurrentdbclient as official
import pytest
import trustme

from trio_extreme.testing.threaded import serve_event_store

pytestmark = pytest.mark.slow

errors, State = official.exceptions, official.StreamState


class Blocking:
    """Makes an object of the asyncio client block, so that each test runs with both clients."""

    def __init__(self, inner, loop):
        self._inner = inner
        self._loop = loop

    def __getattr__(self, name):
        async def call(*args, **options):
            result = getattr(self._inner, name)(*args, **options)
            result = await result if inspect.iscoroutine(result) else result
            return Blocking(result, self._loop) if hasattr(result, "__anext__") else result

        return lambda *args, **options: self._loop.run_until_complete(call(*args, **options))

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return self.__anext__()
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self):
        return self.__aenter__()

    def __exit__(self, *error):
        self.__aexit__(*error)


@pytest.fixture(params=["26.1", *(pytest.param(one, marks=pytest.mark.long) for one in ("22.10", "23.10"))])
def event_store_options(request):
    return {"version": request.param}


@pytest.fixture(params=["sync", "asyncio"])
def client(request, event_store_server):
    address = event_store_server.connection_string
    if request.param == "sync":
        with official.KurrentDBClient(address) as client:
            yield client
    else:
        with asyncio.Runner() as runner:
            client = Blocking(official.AsyncKurrentDBClient(address), runner.get_loop())
            client.connect()
            yield client
            # The client leaves the call of a refused append open, and would wait 5 seconds for its end.
            event_store_server.call(lambda node: node.faults.kill())
            client.close()


only_on_26 = pytest.mark.parametrize("event_store_options", [{"version": "26.1"}], ids=["26.1"])


def append(client, stream, *types, expected=State.ANY):
    events = [official.NewEvent(name, b"{}") for name in types]
    return client.append_to_stream(stream, events=events, current_version=expected)


def types(events, count=None):
    return "".join(event.type for event in islice(events, count))


def test_appends_with_each_expected_revision(client):
    for wrong in (State.EXISTS, 0):
        with pytest.raises(errors.WrongCurrentVersionError):
            append(client, "s", "x", expected=wrong)
    for type_, expected in zip("abcd", (State.NO_STREAM, 0, State.EXISTS, State.ANY), strict=True):
        position = append(client, "s", type_, expected=expected)
    for wrong in (State.NO_STREAM, 2, 4):
        with pytest.raises(errors.WrongCurrentVersionError):
            append(client, "s", "x", expected=wrong)
    assert types(client.get_stream("s")) == "abcd"
    assert (client.get_current_version("s"), client.get_commit_position()) == (3, position)


def test_the_other_ways_to_append(client):
    first = client.append_events(
        "s", events=[official.NewEvent(name, b"{}") for name in "ab"], current_version=State.ANY
    )
    assert client.get_stream("s")[-1].commit_position == first
    if not isinstance(client, Blocking):
        second = client.append_event("s", event=official.NewEvent("c", b"{}"), current_version=1)
        assert client.get_stream("s")[2].commit_position == second


@only_on_26
def test_an_append_to_several_streams(client):
    def append_to_both(expected):
        first = official.NewEvents("s", [official.NewEvent("a", b"{}", b'{"by": "me"}')], State.ANY)
        return client.multi_append_to_stream(
            [first, official.NewEvents("t", [official.NewEvent("b", b"{}")], expected)]
        )

    position = append_to_both(State.NO_STREAM)
    with pytest.raises(errors.WrongCurrentVersionError):
        append_to_both(State.NO_STREAM)
    first, second = client.read_all()
    assert (first.stream_name, json.loads(first.metadata)["by"]) == ("s", "me")
    assert (second.stream_name, second.commit_position) == ("t", position)


@only_on_26
def test_an_append_of_records_with_checks(client):
    result = client.append_records([official.NewRecord(stream, "a", b"{}") for stream in "sts"])
    with pytest.raises(errors.ConsistencyChecksFailedError):
        client.append_records([official.NewRecord("t", "x", b"{}")], checks=[official.StreamStateCheck("s", 0)])
    assert client.get_commit_position() == result.commit_position
    assert [(one.stream_name, one.stream_position) for one in result.stream_positions] == [("s", 1), ("t", 0)]
    client.append_records([official.NewRecord("t", "b", b"{}")], checks=[official.StreamStateCheck("s", 1)])
    assert (types(client.get_stream("s")), types(client.get_stream("t"))) == ("aa", "ab")


@only_on_26
def test_indexes(client):
    append(client, "order-1", *"ab")
    append(client, "user-1", *"ac")
    assert (types(client.read_index("ce-order")), types(client.read_index("et-a"))) == ("ab", "aa")
    with client.subscribe_to_index("ce-user", timeout=10) as events:
        append(client, "order-2", "x")
        append(client, "user-2", "d")
        assert types(events, 3) == "acd"


@only_on_26
def test_a_position_between_two_events_has_its_own_error(client):
    position = append(client, "s", "a")
    append(client, "s", "b")
    with pytest.raises(errors.InvalidCommitPositionError):
        list(client.read_all(commit_position=position + 1))


def test_an_event_comes_back_unchanged_and_is_written_once(client):
    new = official.NewEvent("Größe", b"\xff", b'{"by":1}', "application/octet-stream")
    for _ in range(2):
        client.append_to_stream("straße", events=[new], current_version=State.NO_STREAM)
    (event,) = client.get_stream("straße")
    for field in ("id", "type", "data", "metadata", "content_type"):
        assert getattr(event, field) == getattr(new, field)


def test_reads(client):
    append(client, "s", *"abcd")
    assert types(client.read_stream("s", stream_position=1, limit=2)) == "bc"
    assert types(client.read_stream("s", backwards=True)) == "dcba"
    with pytest.raises(errors.NotFoundError):
        client.get_stream("missing")


def test_filtered_reads_of_all(client):
    position = append(client, "order-1", *"ab")
    append(client, "user-1", *"ac")
    assert types(client.read_all()) == "abac"
    assert types(client.read_all(commit_position=position)) == "bac"
    assert types(client.read_all(filter_include=["b", "c"], backwards=True)) == "cb"
    assert types(client.read_all(filter_include=["user-.*"], filter_by_stream_name=True)) == "ac"


def test_catch_up_subscriptions(client):
    position = append(client, "s", *"ab")
    with (
        client.subscribe_to_stream("s", stream_position=0, timeout=10) as stream,
        client.subscribe_to_all(commit_position=position, timeout=10) as log,
    ):
        append(client, "other", "c")
        append(client, "s", "d")
        assert (types(stream, 2), types(log, 2)) == ("bd", "cd")


def test_a_filtered_subscription_gets_checkpoints(client):
    options = {"window_size": 5, "checkpoint_interval_multiplier": 2, "include_checkpoints": True}
    with client.subscribe_to_all(filter_include=["a"], from_end=True, timeout=10, **options) as events:
        append(client, "s", *"x" * 9)
        position = append(client, "s", "x")
        checkpoint = next(events)
    assert (type(checkpoint), checkpoint.commit_position) == (official.Checkpoint, position)


def test_a_persistent_subscription_to_a_stream(client):
    append(client, "s", *"ab")
    client.create_subscription_to_stream("g", "s")
    with client.read_subscription_to_stream("g", "s", timeout=10, max_ack_delay=0.01, stopping_grace=0) as events:
        events.ack(next(events))
        events.nack(next(events), "retry")
        again = next(events)
        assert (again.type, again.retry_count) == ("b", 1)
        assert client.get_subscription_info("g", "s").total_in_flight_messages == 1
    client.update_subscription_to_stream("g", "s", max_retry_count=3)
    assert [group.max_retry_count for group in client.list_subscriptions()] == [3]
    assert [group.group_name for group in client.list_subscriptions_to_stream("s")] == ["g"]
    client.delete_subscription("g", "s")
    with pytest.raises(errors.NotFoundError):
        client.get_subscription_info("g", "s")


def test_a_persistent_subscription_to_all(client):
    append(client, "s", *"ab")
    client.create_subscription_to_all("g", filter_include=["b", "c"])
    with client.read_subscription_to_all("g", timeout=10, stopping_grace=0) as events:
        append(client, "other", "c")
        assert types(events, 2) == "bc"
    client.update_subscription_to_all("g", max_retry_count=3)
    assert client.get_subscription_info("g").max_retry_count == 3
    client.delete_subscription("g")
    assert client.list_subscriptions() == []


def test_parked_events_are_replayed(client):
    append(client, "s", "a")
    client.create_subscription_to_stream("g", "s")
    with client.read_subscription_to_stream("g", "s", timeout=10, max_ack_delay=0.01, stopping_grace=0) as events:
        events.nack(next(events), "park")
        with client.subscribe_to_stream("$persistentsubscription-s::g-parked", timeout=10) as parked:
            assert types(parked, 1) == "$>"
        client.replay_parked_events("g", "s")
        assert types(events, 1) == "a"


def test_gossip_and_reconnecting(event_store_server):
    with official.KurrentDBClient(event_store_server.connection_string) as client:
        (member,) = client.read_gossip()
        assert (member.state, f"{member.address}:{member.port}") == ("NODE_STATE_LEADER", client.connection_target)
        append(client, "s", "a")
        before = client.connection_id
        client.reconnect()
        assert (client.connection_id != before, types(client.get_stream("s"))) == (True, "a")
        client.close()
        assert client.is_closed


def test_every_public_method_is_called_here():
    kinds = (official.KurrentDBClient, official.AsyncKurrentDBClient)
    methods = {name for kind in kinds for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")}
    source = Path(__file__).read_text("utf-8")
    assert {name for name in methods if f"client.{name}(" not in source and "projection" not in name} == set()


def test_metadata(client):
    append(client, "s", *"abc")
    assert client.get_stream_metadata("s") == ({}, State.NO_STREAM)
    client.set_stream_metadata("s", metadata={"$maxCount": 2})
    assert client.get_stream_metadata("s") == ({"$maxCount": 2}, 0)
    assert types(client.get_stream("s")) == "bc"


def test_deletes(client):
    append(client, "s", "a")
    with pytest.raises(errors.WrongCurrentVersionError):
        client.delete_stream("s", current_version=5)
    client.delete_stream("s", current_version=0)
    append(client, "s", "b")
    assert types(client.get_stream("s")) == "b"
    client.delete_stream("s", current_version=State.EXISTS)
    with pytest.raises(errors.NotFoundError):
        client.get_stream("s")
    client.tombstone_stream("s", current_version=1)
    with pytest.raises(errors.StreamIsDeletedError):
        append(client, "s", "c")


def test_an_append_whose_answer_is_lost_is_retried(client, event_store_server):
    event_store_server.call(lambda node: node.faults.drop_reply(kill=True))
    append(client, "s", "a", expected=State.NO_STREAM)
    assert types(client.get_stream("s")) == "a"
    assert "hit" in event_store_server.call(lambda node: node.faults.history[-1].details)


def test_passwords_are_checked_with_tls():
    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    with (
        serve_event_store(http_tls=context) as server,
        official.KurrentDBClient(server.connection_string, root_certificates=authority.cert_pem.bytes()) as client,
    ):
        append(client, "s", "a")
        assert types(client.get_stream("s")) == "a"
        with pytest.raises(errors.KurrentDBClientError, match="Unauthenticated"):
            client.get_stream("s", credentials=client.construct_call_credentials("admin", "wrong"))
