"""What queries can do on the node, beyond the recordings, and what they cannot."""

import json
import time

import pytest
import trio

from tests.embedded.projections.queries import handling
from tests.grpc.client import open_client
from tests.support.administering import admin_of
from trio_extreme import (
    ANY,
    Acl,
    NewEvent,
    ProjectionFaulted,
    ProjectionsNotRunning,
    StreamMetadata,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.embedded.projections.own import engine


def event(type="placed", **data):
    return NewEvent.json(type, data)


SEEN = "s.seen.push(e.sequenceNumber + '@' + e.streamId)"


PAGE = 10


@pytest.fixture
async def node(autojump_clock, monkeypatch):
    monkeypatch.setattr("trio_extreme.embedded.projections.own.sources.PAGE", PAGE)
    async with open_node(port=None, version="23.10", projections=True) as node:
        yield node


@pytest.fixture
async def admin(node):
    async with admin_of(node, "http") as admin:
        yield admin


async def data_of(conn, stream):
    return [json.loads(one.data or "null") async for one in conn.read_stream(stream)]


async def test_one_call_waits_for_a_chain_of_projections(node, admin, conn):
    await admin.create_projection("last", handling("s.n += e.body.n", "fromCategory('big')"))
    await admin.create_projection("first", handling("emit('big-' + e.streamId, 'Big', {n: 2 * e.data.n})"), emit=True)
    await conn.append("a", [event(n=1) for _ in range(2 * PAGE + 1)])
    await node.wait_for_projections()
    assert (await admin.projection_state("last"))["n"] == 4 * PAGE + 2
    await conn.append("a", [NewEvent("placed", b"{")])
    with pytest.raises(ProjectionFaulted, match=f"'first' is faulted.*Event Position: a: {2 * PAGE + 1}.*TypeError"):
        await node.wait_for_projections()
    await admin.disable_projection("first")
    await node.wait_for_projections()


async def test_waiting_needs_projections(autojump_clock):
    async with open_node(port=None) as node:
        with pytest.raises(ProjectionsNotRunning):
            await node.wait_for_projections()


async def test_sources_give_their_events_in_the_order_of_the_log(node, admin, conn):
    await conn.append("b", [event() for _ in range(PAGE + 5)])
    await conn.append("a", [event() for _ in range(PAGE + 3)])
    await conn.set_metadata("a", StreamMetadata(truncate_before=PAGE + 2))
    await conn.append("b", [event()])
    await conn.append("links", [NewEvent("$>", b"0@b"), NewEvent("$>", b"7@missing")])
    await conn.append("gone", [event()])
    await conn.delete_stream("gone", expected=ANY, hard=True)
    sources = {
        "streams": "fromStreams('a', 'b', 'gone', 'links')",
        "all": "fromAll()",
        "links": "options({$includeLinks: true}); fromAll()",
    }
    for name, source in sources.items():
        await admin.create_projection(name, handling(SEEN, source))
    await node.wait_for_projections()
    seen = {name: (await admin.projection_state(name))["seen"] for name in sources}
    assert seen["streams"] == [*(f"{n}@b" for n in range(PAGE + 5)), f"{PAGE + 2}@a", f"{PAGE + 5}@b", "0@b"]
    assert seen["all"][-4:] == [f"{PAGE + 2}@a", "0@$$a", f"{PAGE + 5}@b", "0@gone"]
    assert seen["links"][-3:] == [f"{PAGE + 5}@b", "0@b", "0@gone"]
    with pytest.raises(ProjectionFaulted, match="reset the projection to change to or from fromAll"):
        await admin.update_projection("all", handling(SEEN))
    await admin.reset_projection("all")
    await node.wait_for_projections()
    assert (await admin.projection_state("all"))["seen"] == [f"{PAGE + 2}@a"]


async def test_partitions_and_results(node, admin, conn):
    query = handling(
        "s.n += e.body.n", "options({resultStreamName: 'sums'}); fromStream('a').partitionBy(e => e.body.key)"
    )
    await admin.create_projection("p", query + ".filterBy(s => s.n > 0).transformBy(s => s.n)")
    await conn.append("a", [event(key=7, n=1), event(key=None, n=5), event(key="__proto__", n=2), event(key=7, n=0)])
    await node.wait_for_projections()
    await admin.disable_projection("p")
    await admin.enable_projection("p")
    await conn.append("a", [event(key=7, n=-1), event(key="__proto__", n=1), NewEvent("bytes", b"x")])
    with pytest.raises(ProjectionFaulted, match=r"Event Position: a: 6.*TypeError"):
        await node.wait_for_projections()
    assert [await admin.projection_result("p", partition=key) for key in ("7", "__proto__", "")] == [None, 3, None]
    assert [one.type async for one in conn.read_stream("$projections-p-7-result")] == ["Result", "ResultRemoved"]
    assert await data_of(conn, "sums") == [1, 2, None, 3]


async def test_an_event_that_faults_leaves_no_state_and_no_output(node, admin, conn):
    await conn.append("a", [event(n=1), event(n=2)])
    code = "s.n += e.body.n; emit('out', 'E', e.body); if (e.body.n == 2) throw 'two'"
    with pytest.raises(ProjectionFaulted, match="Message: two;"):
        await admin.create_projection("p", handling(code), emit=True)
    assert ((await admin.projection_state("p"))["n"], await data_of(conn, "out")) == (1, [{"n": 1}])
    await admin.update_projection("p", handling(code.partition("; if")[0]))
    await admin.abort_projection("p")
    await admin.enable_projection("p")
    await node.wait_for_projections()
    assert ((await admin.projection_state("p"))["n"], await data_of(conn, "out")) == (3, [{"n": 1}, {"n": 2}])


FAULTS = {
    "fromStream('a').when({}).outputTo('x')": "outputTo is not supported",
    "fromStream('a').when({}).whatever()": "whatever is not supported",
    "fromStream('a').foreachStream()": "foreachStream cannot follow fromStream",
    "fromCategories('a', 'b')": "fromCategories is not supported",
    "fromAll().when({$deleted() {}})": r"\$deleted is not supported",
    "options({biState: true}); fromAll()": "biState is not supported",
    "options({colour: 1}); fromAll()": "Unrecognized option: colour",
    "fromStream(1)": "a name in fromStream must be a string",
    "emit('x', 'E', {})": "emit can only be called by a handler",
    "Object.prototype.toJSON = () => 1; fromAll()": "the query has changed how JSON is written",
    handling("copyTo('x', e)"): "copyTo is not supported",
    handling("linkStreamTo('x', 'a', {})"): "linkStreamTo takes two streams and no metadata",
    handling("emit('x', 'E', 'text')"): "the body of emit must be of type object",
    handling("emit('taken', 'E', {})"): "has been written to from the outside",
    handling("emit('others', 'E', {})"): "Multiple projections emitting to the same stream",
    handling("emit('gone', 'E', {})"): "Stream gone is deleted",
    handling("linkTo('$ce-a', e)"): "which the server manages",
    handling("s.me = s"): "circular",
    handling("(function again() { again(); })()"): "Maximum call stack size exceeded",
    handling("const all = []; for (;;) all.push(new ArrayBuffer(1 << 24))"): "needs more than 128 MiB of memory",
    # Nothing leads out of the engine.
    **{handling(f"{name}.x"): f"{name} is not defined" for name in ("require", "process", "std", "os", "fetch")},
}


async def test_anything_else_faults_the_projection_by_name(admin, conn):
    await conn.append("a", [event()])
    await conn.append("taken", [event()])
    await conn.delete_stream("gone", expected=ANY, hard=True)
    await admin.create_projection("other", handling("linkTo('others', e)"), emit=True)
    for number, (query, reason) in enumerate(FAULTS.items()):
        with pytest.raises(ProjectionFaulted, match=reason):
            await admin.create_projection(f"p{number}", query, emit=True)
    assert (await admin.projection("other")).is_running


async def test_a_transient_query_has_the_rights_of_its_user(node, admin, conn):
    await conn.append("a", [event()])
    await admin.create_user("jane", "secret")
    async with open_client(node, "jane:secret") as client:
        await client.ask(
            "Projections/Create", transient={"name": "t"}, query=handling(SEEN, "fromStream('$user-admin')")
        )
        await trio.sleep(1)
        assert "who may not read '$user-admin'" in (await admin.projection("t")).reason
        assert (await client.ask("Projections/Disable", name="t")).code == "OK"


@pytest.mark.parametrize(
    "code",
    [
        "for (;;) { try { for (;;); } catch {} }",
        pytest.param("for (;;) s.seen.push({n: s.n++})", marks=pytest.mark.long),
        pytest.param("/(a+)+b/.test('a'.repeat(99))", marks=pytest.mark.long),
    ],
)
async def test_an_endless_query_is_faulted_while_the_node_answers(code, monkeypatch):
    monkeypatch.setattr(engine, "TIME_LIMIT", 0.3)
    async with (
        open_node(port=None, version="23.10", projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        admin_of(node, "http") as admin,
    ):
        await admin.create_projection("endless", handling(code))
        await admin.create_projection("good", handling("s.n++"))
        await conn.append("a", [event()])
        answers = 0
        while not (details := await admin.projection("endless")).is_faulted:
            answers += 1
            await trio.sleep(0.01)
        assert "of processor time" in details.reason or "MiB of memory" in details.reason
        assert answers > 3
        await admin.delete_projection("endless")
        await node.wait_for_projections()
        assert (await admin.projection_state("good"))["n"] == 1


@pytest.mark.long
async def test_a_query_that_the_engine_cannot_interrupt_ends_its_process(admin, conn, node, monkeypatch):
    monkeypatch.setattr(engine, "TIME_LIMIT", 1000.0)
    monkeypatch.setattr(engine, "KILL_TIMEOUT", 2.0)
    await admin.create_projection("good", handling("s.n++"))
    await conn.append("a", [event()])
    with pytest.raises(ProjectionFaulted, match="the JavaScript engine crashed, or the query ran for more than"):
        await admin.create_projection("endless", handling("for (;;);"))
    await admin.delete_projection("endless")
    await conn.append("a", [event()])
    await node.wait_for_projections()
    assert (await admin.projection_state("good"))["n"] == 2


async def test_an_engine_that_fails_to_import_says_why(admin, tmp_path, monkeypatch):
    (tmp_path / "_quickjs.py").write_text("raise ImportError('DLL load failed')")
    monkeypatch.setattr(engine, "find_engine", lambda: tmp_path)
    with pytest.raises(ProjectionFaulted, match="installed, but cannot be imported: DLL load failed"):
        await admin.create_projection("p", handling("s.n++"))


@pytest.mark.long
async def test_a_state_that_grows_too_large_faults_its_projection(admin, conn):
    await conn.append("a", [event() for _ in range(5)])
    with pytest.raises(ProjectionFaulted, match="larger than 16 MiB"):
        await admin.create_projection("p", handling("s.seen.push('x'.repeat(3e6))"))


@pytest.mark.long
async def test_a_node_stops_at_once_during_an_endless_query(monkeypatch):
    monkeypatch.setattr(engine, "TIME_LIMIT", 1000.0)
    async with open_node(port=None, version="23.10", projections=True) as node, admin_of(node, "http") as admin:
        await admin.create_projection("p", handling("for (;;);", "fromStream('$projections-$all')"), watch=0.2)
        began = time.monotonic()
    assert time.monotonic() - began < engine.KILL_TIMEOUT / 2


@pytest.mark.slow
@pytest.mark.parametrize("hidden", [None, 9])
async def test_the_first_event_replaces_the_metadata_of_its_stream_also_after_a_reset(node, conn, admin, hidden):
    limits = StreamMetadata(max_count=3, acl=Acl(read="hr"), truncate_before=hidden)
    await conn.set_metadata("out", limits)
    await conn.append("a", event())
    await admin.create_projection("p", handling("emit('out', 'seen', {})"), emit=True)
    await node.wait_for_projections()
    assert (await conn.get_metadata("out")).to_json() == b"{}"
    await conn.set_metadata("out", limits)
    await conn.append("a", event())
    await node.wait_for_projections()
    assert await conn.get_metadata("out") == limits
    await admin.reset_projection("p")
    await node.wait_for_projections()
    assert (await conn.get_metadata("out")).to_json() == b'{"$tb":2}'
