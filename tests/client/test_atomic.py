"""`append_atomically`, with AppendRecords as on 26.1 and with AppendSession as on 25.1."""

import json
import pickle

import pytest
import trio

from tests.support.grpc_nodes import KATE, open_over_grpc, types_in
from tests.support.rights import store_default_acl
from trio_extreme import (
    ANY,
    NO_STREAM,
    STREAM_EXISTS,
    AccessDenied,
    Acl,
    AppendConflict,
    DefaultAcl,
    FrameTooLarge,
    InvalidArgument,
    NewAppend,
    NewEvent,
    OutcomeUnknown,
    ReadOnly,
    StreamDeleted,
    Unsupported,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.embedded.grpc.v2 import appends
from trio_extreme.wire.commands import Command

only_on_26 = pytest.mark.parametrize("server", ["26.1"], indirect=True)
only_on_25 = pytest.mark.parametrize("server", ["25.1"], indirect=True)


@pytest.fixture(params=["26.1", "25.1"])
def server(request, monkeypatch):
    if request.param == "25.1":
        monkeypatch.delitem(appends.HANDLERS, "StreamsService/AppendRecords")
    return request.param


@pytest.fixture
async def both(server, autojump_clock):
    async with open_over_grpc() as both:
        yield both


@pytest.fixture
def node(both):
    return both[0]


@pytest.fixture
def conn(both):
    return both[1]


def to(stream, types, expected=ANY):
    return NewAppend(stream, [NewEvent(letter) for letter in types], expected)


def numbers(results):
    return [(result.first, result.last) for result in results]


async def test_all_streams_are_written_in_their_order(conn):
    await conn.append("b", NewEvent("x"))
    results = await conn.append_atomically([to("b", "yz"), NewAppend("a", NewEvent("w"))])
    log = [event async for event in conn.read_all()]
    assert [(event.stream, event.type) for event in log] == [("b", "x"), ("b", "y"), ("b", "z"), ("a", "w")]
    assert numbers(results) == [(1, 2), (0, 0)]
    assert [result.position for result in results] == [log[-1].position] * 2


@pytest.mark.parametrize("expected", [0, STREAM_EXISTS])
async def test_each_stream_has_its_expected_version(conn, expected):
    await conn.append("a", NewEvent("x"))
    assert numbers(await conn.append_atomically([to("a", "y", expected), to("b", "z", NO_STREAM)])) == [(1, 1), (0, 0)]


async def test_a_conflict_writes_nothing_and_names_the_streams(conn, server):
    await conn.append("b", [NewEvent("x"), NewEvent("x")])
    with pytest.raises(AppendConflict, match="stream 'b' is not at event number 0") as caught:
        await conn.append_atomically([to("a", "y", NO_STREAM), to("b", "y", 0), to("c", "y", STREAM_EXISTS)])
    error = pickle.loads(pickle.dumps(caught.value))  # noqa: S301 - our own bytes
    expected = [("b", 0, 1), ("c", STREAM_EXISTS, -1)]
    assert [(one.stream, one.expected, one.actual) for one in error.conflicts] == expected[: 1 + (server == "26.1")]
    assert isinstance(error, WrongExpectedVersion)
    assert (error.stream, await types_in(conn, "a")) == ("b", "")


@only_on_26
async def test_checks_guard_streams_that_are_not_written(conn):
    await conn.append("price", NewEvent("x"))
    await conn.append_atomically([to("order", "y")], checks={"price": 0, "ban": NO_STREAM, "other": ANY})
    await conn.append("price", NewEvent("x"))
    with pytest.raises(AppendConflict, match="'price'"):
        await conn.append_atomically([to("order", "z")], checks={"price": 0})
    assert await types_in(conn, "order") == "y"


@only_on_25
async def test_checks_need_26(conn):
    with pytest.raises(Unsupported, match=r"checks .* since 26\.0\.3"):
        await conn.append_atomically([to("order", "y")], checks={"price": NO_STREAM})
    assert await types_in(conn, "order") == ""


@pytest.mark.parametrize("version", ["20.10", "23.10"])
async def test_older_servers_and_tcp_name_the_version_that_is_needed(version, autojump_clock):
    async with open_over_grpc(version) as (node, conn), open_connection(node.settings, connect=node.connect) as tcp:
        for one, text in ((conn, r"since 25\.1"), (tcp, r"since 25\.1.* only over gRPC")):
            with pytest.raises(Unsupported, match=text):
                await one.append_atomically([to("a", "x")])
        assert await types_in(conn, "a") == ""


@pytest.mark.parametrize(("hard", "expected"), [(True, ANY), (False, STREAM_EXISTS)])
@pytest.mark.parametrize("living", [99, ANY])
async def test_the_deleted_stream_is_named_and_never_a_living_one(conn, hard, expected, living):
    await conn.append_atomically([to("living", "x"), to("gone", "x")])
    await conn.delete_stream("gone", expected=ANY, hard=hard)
    with pytest.raises(StreamDeleted, match="'gone'") as caught:
        await conn.append_atomically([to("living", "y", living), to("gone", "y", expected), to("new", "y")])
    assert (caught.value.stream, await types_in(conn, "living")) == ("gone", "x")


@only_on_25
async def test_a_user_who_may_not_read_learns_that_one_of_the_streams_is_deleted(conn):
    await store_default_acl(conn, DefaultAcl(user_streams=Acl(read=("$admins",))))
    await conn.delete_stream("gone", expected=ANY, hard=True)
    with pytest.raises(StreamDeleted, match="one of the streams 'living', 'gone'") as caught:
        await conn.append_atomically([to("living", "y", 99), to("gone", "y")], credentials=KATE)
    assert caught.value.stream == ""


async def test_a_missing_right_is_named(conn, server):
    with pytest.raises(AccessDenied) as caught:
        await conn.append_atomically([to("a", "x"), to("$b:c", "x")], credentials=KATE)
    assert (caught.value.stream, caught.value.right, await types_in(conn, "a")) == ("$b:c", "$w", "")
    if server == "26.1":
        with pytest.raises(AccessDenied, match=r"may not read stream '\$b'"):
            await conn.append_atomically([to("a", "x")], checks={"$b": NO_STREAM}, credentials=KATE)


@pytest.mark.parametrize("is_json", [True, False])
async def test_metadata_comes_back_with_the_schema_and_leaves_the_log_readable(conn, is_json):
    deep = json.loads('{"a":' * 29 + "null" + "}" * 29)
    metadata = {"none": None, "empty": [{}, [], "", None], "n": [0, -(2**53), 0.1, True], "é": "<😀>", "deep": deep}
    new = NewEvent("Größe", b"{}", json.dumps(metadata).encode(), is_json=is_json)
    await conn.append_atomically([NewAppend("s", new)])
    (event,) = [event async for event in conn.read_all()]
    schema = {"$schema.name": "Größe", "$schema.format": "Json" if is_json else "Bytes"}
    assert (event.id, event.data, event.is_json, json.loads(event.metadata)) == (
        new.id,
        b"{}",
        is_json,
        metadata | schema,
    )
    await conn.append_atomically([NewAppend("copy", NewEvent(event.type, b"{}", event.metadata, is_json=is_json))])
    assert (await conn.read_event("copy", 0)).metadata == event.metadata


SAME = NewEvent("x")


@only_on_26
@pytest.mark.parametrize(
    ("given", "checks", "text"),
    [
        ([], {"a": 0}, "appends must not be empty"),
        ([to("a", "x"), to("A", "x")], None, "'a' and 'A' differ only in case"),
        ([to("ä", "x")], {"Ä": NO_STREAM}, "'ä' and 'Ä' differ only in case"),
        ([to("a", "x"), to("a", "x")], None, "'a' is given twice"),
        ([to("a", "x")], {"a": 0}, "'a' is given twice"),
        ([to("a", "")], None, "'a' has none"),
        ([to(" ", "x")], None, "white space"),
        ([to("$all", "x")], None, "must not be"),
        ([to("a", "x", -3)], None, "expected must be"),
        ([to("a", "x")], {"b": None}, "expected must be"),
        ([to("a", "x")], [("b", 0)], "checks must be a dict"),
        ([NewAppend("a", SAME), NewAppend("b", SAME)], None, "same id"),
        ([NewAppend("a", NewEvent("x", b"", b"text"))], None, "metadata of event 'x' of stream 'a'"),
    ],
)
async def test_invalid_arguments_send_nothing(conn, given, checks, text):
    before = conn.statistics().frames_sent
    with pytest.raises(InvalidArgument, match=text):
        await conn.append_atomically(given, checks=checks)
    assert conn.statistics().frames_sent == before


async def test_the_settings_limit_it(autojump_clock):
    async with open_over_grpc(read_only=True) as (_, conn):
        with pytest.raises(ReadOnly):
            await conn.append_atomically([to("a", "x")])
    async with open_over_grpc(max_frame_size=100_000) as (_, conn):
        with pytest.raises(FrameTooLarge):
            await conn.append_atomically([NewAppend(name, NewEvent("x", bytes(60_000))) for name in "ab"])


async def lose_answer(node, *, forget):
    """Let the next append be written without an answer. With `forget`, a restart drops the recent event ids."""
    node.faults.drop_reply(Command.WRITE_EVENTS)
    await trio.sleep(0.1)
    if forget:
        node.faults.restart()
    else:
        node.cut_connections()


@pytest.mark.parametrize("forget", [False, True])
@pytest.mark.parametrize("first", [0, ANY, STREAM_EXISTS])
@pytest.mark.parametrize("second", [NO_STREAM, ANY])
async def test_a_lost_answer_writes_nothing_twice_and_is_no_refusal(both, forget, first, second):
    node, conn = both
    await conn.append("a", NewEvent("x"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: lose_answer(node, forget=forget))
        await trio.sleep(0.01)
        results = await conn.append_atomically([to("a", "yz", first), to("b", "w", second)])
    assert (numbers(results), await types_in(conn, "a"), await types_in(conn, "b")) == ([(1, 2), (0, 0)], "xyz", "w")


async def test_a_lost_answer_to_an_append_that_revives_a_stream(node, conn):
    await conn.append("a", NewEvent("x"))
    await conn.delete_stream("a", expected=ANY)
    node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
    assert numbers(await conn.append_atomically([to("a", "y", NO_STREAM), to("b", "y")])) == [(1, 1), (0, 0)]


@only_on_26
async def test_a_conflict_whose_answer_was_lost_is_still_one(node, conn):
    await conn.append_atomically([to("a", "x"), to("b", "xx")])
    node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
    with pytest.raises(AppendConflict, match="'b'"):
        await conn.append_atomically([to("a", "y", 0), to("b", "y", 0)])


async def test_a_written_append_whose_numbers_cannot_be_read_says_so(node, conn):
    await conn.update_metadata("b", acl=Acl(read=("$admins",)))
    node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
    with pytest.raises(OutcomeUnknown, match=r"was written.*'b'") as caught:
        await conn.append_atomically([to("a", "x"), to("b", "y")], credentials=KATE)
    assert (len(caught.value.event_ids), await types_in(conn, "a"), await types_in(conn, "b")) == (2, "x", "y")


@pytest.mark.parametrize("max_in_flight", [2, 100])
async def test_changes_of_each_stream_keep_the_order_of_their_calls(server, max_in_flight, autojump_clock):
    async with open_over_grpc(max_in_flight=max_in_flight) as (node, conn):
        expected = dict.fromkeys("abc", "")
        with node.faults.pause():
            async with trio.open_nursery() as nursery:
                for letter, streams in zip(
                    "0123456789", ["a", "ba", "b", "a", "cb", "ac", "c", "abc", "b", "a"], strict=True
                ):
                    if len(streams) == 1:
                        nursery.start_soon(conn.append, streams, NewEvent(letter))
                    else:
                        nursery.start_soon(conn.append_atomically, [to(stream, letter) for stream in streams])
                    expected |= {stream: expected[stream] + letter for stream in streams}
                    await trio.sleep(0.01)
                node.faults.clear()
        assert {stream: await types_in(conn, stream) for stream in "abc"} == expected


async def test_a_cancelled_one_that_waits_for_its_turn_is_not_sent_and_holds_up_nothing(node, conn):
    node.faults.answer_late(1, Command.WRITE_EVENTS)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(conn.append, "b", NewEvent("1"))
        await trio.sleep(0.1)
        with trio.move_on_after(0.1):
            await conn.append_atomically([to("a", "x"), to("b", "x")])
        await conn.append("a", NewEvent("2"))
        await conn.append("b", NewEvent("2"))
    assert (await types_in(conn, "a"), await types_in(conn, "b")) == ("2", "12")


async def test_it_waits_for_a_batch_of_append_many_to_one_of_its_streams(node, conn):
    node.faults.answer_late(1, Command.WRITE_EVENTS, count=3)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(conn.append_many, [to("b", letter) for letter in "123"])
        await trio.sleep(1.5)
        began = trio.current_time()
        await conn.append_atomically([to("a", "x"), to("b", "x")])
        assert trio.current_time() - began > 0.4
    assert await types_in(conn, "b") == "123x"
