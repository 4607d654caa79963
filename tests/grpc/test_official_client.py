"""Programs that use kurrentdbclient, the official Python client, against the fixture `event_store_server`."""

import asyncio
import inspect
import ssl
from itertools import islice

import pytest
import trustme

from trio_extreme.testing.threaded import serve_event_store

official = pytest.importorskip("kurrentdbclient", reason="it needs a newer protobuf than `nox -s lowest` installs")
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
    client.delete_subscription("g", "s")
    with pytest.raises(errors.NotFoundError):
        client.get_subscription_info("g", "s")


def test_a_persistent_subscription_to_all(client):
    append(client, "s", *"ab")
    client.create_subscription_to_all("g", filter_include=["b", "c"])
    with client.read_subscription_to_all("g", timeout=10, stopping_grace=0) as events:
        append(client, "other", "c")
        assert types(events, 2) == "bc"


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
