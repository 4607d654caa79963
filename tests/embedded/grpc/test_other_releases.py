"""Single answers of 24.10, 25.1 and 26.2."""

from contextlib import asynccontextmanager

import pytest
import trio

import trio_extreme as te
from tests.grpc.failing import fail
from tests.support.administering import admin_of
from tests.support.grpc_nodes import KATE, open_over_grpc, types_in
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.other_servers import as_26_2, switched_on
from tests.support.web_server import WebServer, told
from trio_extreme.embedded.grpc.v2 import appends

pytestmark = pytest.mark.usefixtures("autojump_clock")

# --- 24.2 to 24.10.4: a checkpoint that no log can have

IMPOSSIBLE = f"C:{2**64 - 1}/P:{2**64 - 1}+"
PEOPLE = te.Filter.by_stream("people")


async def test_a_filtered_listener_on_a_new_database_gets_its_events_and_starts_again():
    seen, store = Seen(), te.MemoryCheckpoints()
    with switched_on("23.10", name="24.10.1", sends_impossible_checkpoint=True):
        async with open_over_grpc("23.10") as (_, conn):
            for total in (1, 2):
                async with running(listen(conn, seen, te.ALL, filter=PEOPLE, checkpoints=store)):
                    await trio.sleep(10)
                    await conn.append("people", new_events(1))
                    assert len(await seen.wait_for(total)) == total


async def test_a_call_that_is_cut_after_it_resumes_at_a_real_position():
    with switched_on("23.10", name="24.10.1", sends_impossible_checkpoint=True):
        async with open_over_grpc("23.10") as (node, conn), conn.subscribe_all(filter=PEOPLE) as events:
            with trio.move_on_after(5):
                await anext(events)
            node.faults.reset_call("Streams/Read")
            await conn.append("people", new_events(1))
            with trio.fail_after(5):
                assert (await anext(events)).stream == "people"


@pytest.mark.parametrize("mark", ["", "#5d41402a"])
async def test_a_listener_that_has_stored_it_is_told_what_to_do(mark):
    store = te.MemoryCheckpoints()
    await store.store("people", f"{IMPOSSIBLE}@$all{mark}")
    async with open_over_grpc() as (_, conn):
        with pytest.raises(te.CheckpointError, match=r"'people'.*24\.10\.4.*handled no event.*remove the checkpoint"):
            await listen(conn, Seen(), te.ALL, filter=PEOPLE, checkpoints=store, name="people").run()


async def test_a_program_that_has_stored_it_is_told_what_to_do():
    with pytest.raises(te.InvalidArgument, match=r"24\.10\.4.*start from the beginning"):
        te.Position.parse(IMPOSSIBLE)
    async with open_over_grpc() as (_, conn):
        with pytest.raises(te.InvalidArgument, match=r"after.*24\.10\.4.*start from the beginning"):
            conn.subscribe_all(after=te.Position(2**64 - 1, 2**64 - 1, inclusive=True), filter=PEOPLE)


async def test_results_have_no_such_position():
    position = {"commit_position": 2**64 - 1, "prepare_position": 2**64 - 1}

    async def answer_append(call):
        while request := await call.receive():
            success = {"current_revision": 0, "position": position}
            await call.send(correlation_id=request.correlation_id, success=success)

    async with open_over_grpc() as (node, conn):
        node._grpc._handlers["Streams/BatchAppend"] = answer_append
        node._grpc._handlers["Streams/Delete"] = lambda call: call.send(position=position)
        assert (await conn.append("s", new_events(1))).position is None
        assert (await conn.delete_stream("s", expected=0)).position is None


# --- 25.1: an atomic append that repeats the ids of only some streams


@pytest.fixture(params=["25.1", pytest.param("26.1", marks=pytest.mark.slow)])
async def atomic(request, monkeypatch):
    if request.param == "25.1":
        monkeypatch.delitem(appends.HANDLERS, "StreamsService/AppendRecords")
    with switched_on("26.1", fails_at_partial_repeats=request.param == "25.1"):
        async with open_over_grpc() as both:
            yield both


async def repeat_one(conn, known, expected):
    """Give streams a and b an event. Append one more to `known`, and return an append to both that repeats it."""
    parts = [te.NewAppend(stream, [te.NewEvent("y")], expected) for stream in "ab"]
    if expected != te.NO_STREAM:
        await conn.append_atomically([te.NewAppend(stream, [te.NewEvent("x")]) for stream in "ab"])
    await conn.append_atomically([part for part in parts if part.stream == known])
    return parts


@pytest.mark.parametrize("known", "ab")
@pytest.mark.parametrize("expected", [0, te.ANY, pytest.param(te.NO_STREAM, marks=pytest.mark.slow)])
async def test_a_partial_repeat_is_a_conflict_of_the_repeated_stream(atomic, known, expected):
    _, conn = atomic
    parts, began = await repeat_one(conn, known, expected), trio.current_time()
    with pytest.raises(te.AppendConflict) as caught:
        await conn.append_atomically(parts)
    last = 0 if expected == te.NO_STREAM else 1
    assert [(one.stream, one.expected, one.actual) for one in caught.value.conflicts] == [(known, expected, last)]
    assert trio.current_time() == began
    assert "y" not in await types_in(conn, "b" if known == "a" else "a")


@pytest.mark.slow
@pytest.mark.parametrize("known", "ab")
async def test_it_is_a_conflict_after_a_lost_answer_too(atomic, known):
    node, conn = atomic
    parts = await repeat_one(conn, known, 0)
    node.faults.drop_reply(kill=True)
    with pytest.raises(te.AppendConflict):
        await conn.append_atomically(parts)


@pytest.mark.slow
async def test_a_retry_that_a_restart_has_made_look_partial_is_written(atomic):
    node, conn = atomic

    async def restart():
        await trio.sleep(1)
        node.faults.restart()

    await conn.append("a", te.NewEvent("x"))
    node.faults.drop_reply()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(restart)
        parts = [te.NewAppend("a", [te.NewEvent("y")], 0), te.NewAppend("b", [te.NewEvent("y")])]
        assert [result.last for result in await conn.append_atomically(parts)] == [1, 0]
    assert [await types_in(conn, stream) for stream in "ab"] == ["xy", "y"]


@pytest.mark.slow
@pytest.mark.parametrize("atomic", ["25.1"], indirect=True)
async def test_a_user_who_may_not_read_gets_the_conflict_without_a_stream(atomic):
    _, conn = atomic
    parts = await repeat_one(conn, "b", 0)
    await conn.set_metadata("b", te.StreamMetadata(acl=te.Acl(read=["$admins"])))
    with pytest.raises(te.AppendConflict, match="some of the streams 'a', 'b' already have") as caught:
        await conn.append_atomically(parts, credentials=KATE)
    assert caught.value.stream == ""


# --- 26.2: one replay at a time


@asynccontextmanager
async def replaying(group, seconds, **changes):
    """Yield an `Admin`, and the list of its later replays, while a replay of this group runs."""
    with as_26_2(refuses_replays_for=seconds):
        async with open_over_grpc() as (node, conn), admin_of(node, "grpc", **changes) as admin:
            await conn.create_persistent("s", group)
            await admin.replay_parked("s", group)
            yield admin, fail(node, "PersistentSubscriptions/ReplayParked", 0)


@pytest.mark.parametrize("group", ["g", pytest.param("група", marks=pytest.mark.slow)])
async def test_a_replay_waits_for_the_one_that_runs(group):
    async with replaying(group, 1) as (admin, calls):
        began = trio.current_time()
        await admin.replay_parked("s", group)
        assert 1 <= trio.current_time() - began < 2
        assert len(calls) > 1


@pytest.mark.slow
async def test_it_waits_up_to_the_timeout():
    async with replaying("g" * 300, 100, operation_timeout=2) as (admin, _):
        began = trio.current_time()
        with pytest.raises(te.NotReady, match="another replay of the group is still running"):
            await admin.replay_parked("s", "g" * 300)
        assert trio.current_time() - began == pytest.approx(2)
        with pytest.raises(te.GroupNotFound):
            await admin.replay_parked("s", "нема")


async def test_it_waits_at_the_web_interface_too(nursery):
    info = told({"dbVersion": "26.2.0"})
    refusal = told({"result": "Fail", "reason": "A replay or truncate is already in progress."}, 500)
    server = WebServer(nursery, info, refusal, info, told({"result": "Success"}))
    async with te.open_admin("eventstore://admin:changeit@db:2113?tls=false", connect=server.connect) as admin:
        await admin.replay_parked("s", "g")
    assert [request.method for request in server.requests] == ["GET", "POST"] * 2
