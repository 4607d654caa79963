"""Small queries give on the node what they gave on running servers, 23.10.7 and 26.1.0, and so do their relatives."""

import json
import logging

import pytest
import trio

from tests.support.administering import PROTOCOLS, admin_of
from tests.support.helpers import warnings_in
from trio_extreme import NewEvent, ProjectionFaulted, ProtocolError

pytestmark = [pytest.mark.versions("26.1"), pytest.mark.node_options(projections=True)]

PRICES = [({"price": 400}, {"by": "ana"}), ({}, None), ({"price": 1}, None)]
RAW_MEMBERS = {"streamId", "sequenceNumber", "eventType", "eventId", "isJson", "created", "partition", "category"}
RAW_MEMBERS |= {"bodyRaw", "metadataRaw", "linkMetadataRaw"}


def on(code, init="{n: 0}", source="fromStream('in')"):
    return f"{source}.when({{$init: () => ({init}), E: (s, e) => {{ {code} }}}})"


def prices(count=3):
    return [NewEvent.json("E", data, metadata) for data, metadata in PRICES[:count]]


@pytest.fixture
def run(node, admin, conn):
    """A function that runs a query over events, and returns its state. The same projection is reset each time."""

    async def run(query, events=()):
        if events:
            await conn.append("in", events)
        await admin.ensure_projection("p", query, emit=True, reset=True)
        await node.wait_for_projections()
        return await admin.projection_state("p")

    return run


async def emitted(conn):
    return [event async for event in conn.read_stream("out", resolve_links=False)]


# --- $any


@pytest.mark.slow
@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_any_does_not_go_with_handlers_of_types(run, caplog):
    events = [NewEvent.json(name, {}) for name in "EFE"]
    init, typed, other = "$init: () => ({e: 0, other: 0})", "E: s => { s.e++ }", "$any: s => { s.other++ }"
    assert await run(f"fromStream('in').when({{{other}, {init}, $created() {{}}}})", events) == {"e": 0, "other": 3}
    assert not warnings_in(caplog)
    for handlers in (f"{other}, {typed}", f"G() {{}}, {other}, {typed}"):
        assert await run(f"fromStream('in').when({{{init}, {handlers}}})") == {"e": 2, "other": 0}
    assert "projection 'p': servers never call $any" in warnings_in(caplog)[0]
    assert "event.eventType" in warnings_in(caplog)[0]
    with pytest.raises(ProjectionFaulted, match=r"Both AllEvents and specific event filters.*use \$any as the only"):
        await run(f"fromStream('in').when({{{init}, {typed}, {other}}})")


# --- Values as JSON


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_a_missing_field_faults_a_total(run, admin):
    with pytest.raises(ProjectionFaulted, match=r"Event Position: in: 1 .*state\.n is NaN.*missing field"):
        await run(on("s.n += e.body.price"), prices())
    assert await admin.projection_state("p") == {"n": 400}


@pytest.mark.parametrize("version", ["26.2"])
async def test_numbers_that_json_cannot_hold_become_null(run):
    assert await run(on("s.n = [0 / 0, 1 / 0, -1 / 0]"), prices()) == {"n": [None, None, None]}


@pytest.mark.slow
async def test_what_json_cannot_hold_faults_wherever_it_goes(run, conn):
    await conn.append("in", prices(1))
    for value, shown in {"0 / 0": "NaN", "1 / 0": "Infinity", "-1 / 0": "-Infinity", "Symbol()": "Symbol"}.items():
        queries = {
            "state.a.1": on(f"s.a = [1, {value}]"),
            "result": on("") + f".transformBy(s => {value})",
            "body.x": on(f"emit('out', 'E', {{x: {value}}})"),
            "metadata.x": on(f"emit('out', 'E', {{}}, {{x: {value}}})"),
            "metadata.y": on(f"linkTo('out', e, {{y: {value}}})"),
        }
        for place, query in queries.items():
            with pytest.raises(ProjectionFaulted, match=f"{place} is {shown}"):
                await run(query)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "written", "remedy"),
    [
        ("new Date(0)", {}, "toISOString()"),
        ("new Map([[1, 2]])", {}, "Object.fromEntries"),
        ("new Set([1])", {}, "use an array"),
        ("new (class { n = 1; toJSON() { return 2; } })()", {"n": 1}, "call it yourself"),
        ("new (class { n = 1; get m() { return 2; } })()", {"n": 1}, None),
        ("{a: undefined, b: null, c: [undefined], 'd\"': -0}", {"b": None, "c": [None], 'd"': 0}, None),
        ("2n ** 70n", str(2**70), None),
    ],
)
async def test_a_value_is_written_alike_wherever_it_goes(run, admin, conn, caplog, *, value, written, remedy):
    code = f"s.v = {value}; emit('out', 'E', {{v: s.v}}, {{v: s.v}})"
    assert await run(on(code, "{}") + f".transformBy(s => [{value}])", prices()) == {"v": written}
    assert await admin.projection_result("p") == [written]
    last = (await emitted(conn))[-1]
    assert last.json()["v"] == json.loads(last.metadata)["v"] == written
    places = [line.split()[2] for line in warnings_in(caplog) if remedy and remedy in line]
    assert places == (["body.v", "metadata.v", "state.v", "result.0"] if remedy else [])
    assert len(warnings_in(caplog)) == len(places)


@pytest.mark.parametrize("version", ["4.1.1"])
async def test_older_servers_write_values_with_stringify(run, conn, caplog):
    state = await run(on("s.at = new Date(0); emit('out', 'E', {x: NaN})", "{}"), prices(1))
    assert state == {"at": "1970-01-01T00:00:00.000Z"}
    assert (await emitted(conn))[0].json() == {"x": None}
    assert "servers from 22.10 leave out" in warnings_in(caplog)[0]


async def test_a_whole_event_keeps_its_body_and_metadata(run, conn, caplog):
    code = "s.keys = Object.keys(JSON.parse(JSON.stringify(e))); s.first ??= e; s.price = s.first.body.price;"
    state = await run(on(code), prices())
    assert (set(state["keys"]), state["price"]) == (RAW_MEMBERS, 400)
    assert set(state["first"]) == RAW_MEMBERS | {"body", "data", "metadata", "linkMetadata"}
    await run(on("emit('out', 'Copy', e, e)"), [NewEvent("E", b"bytes")])
    first, *_, binary = await emitted(conn)
    assert first.json() == state["first"]
    assert first.json()["data"] == json.loads(first.metadata)["body"] == {"price": 400}
    assert set(binary.json()) == RAW_MEMBERS | {"metadata", "linkMetadata"}
    assert not warnings_in(caplog)


def nested(depth):
    return on(f"let v = 1; for (let i = 0; i < {depth}; i++) v = {{v}}; return v")


@pytest.mark.parametrize(
    "depth", [100, *(pytest.param(depth, marks=pytest.mark.slow) for depth in (30, 40, 64, 65, 128))]
)
async def test_a_deep_state_is_answered(run, admin, caplog, depth):
    expected = json.loads('{"v":' * depth + "1" + "}" * depth)
    assert await run(nested(depth), prices(1)) == await admin.projection_result("p") == expected
    assert ["flatten it" in line for line in warnings_in(caplog)] == [True] * (depth > 64)


async def test_the_limits_of_depth_are_named(run, node):
    await run(nested(100), prices(1))
    async with admin_of(node, "grpc") as admin:
        with pytest.raises(ProtocolError, match="needs the web interface"):
            await admin.projection_state("p")
    with pytest.raises(ProjectionFaulted, match="state is circular, or nested more than 128 deep"):
        await run(nested(129))


# --- Events that are not JSON

INVALID = [b"", b" \n", b"{oops", b'{"a":1', b"{} x", b"{}{}", b"{'a':1}", b"NaN", b'{"a":-Infinity}', b"01"]
INVALID += [b"\xff\xfe", b"\xef\xbb\xbf{}", "{}".encode("utf-16"), b'"\n"', b"[" * 100_000]


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_events_that_only_claim_to_be_json_are_skipped(run, admin, conn):
    valid = [b"[]", b' {"a":"\xff"} ', b'{"n":1' + b"0" * 5000 + b"}"]
    events = [NewEvent("E", data, is_json=True) for data in INVALID + valid]
    await conn.append("in", [*events, NewEvent("E", b"{oops"), NewEvent("$>", b"2@in")])
    assert await run(on("s.n++; e.body")) == {"n": len(valid) + 1}
    await run(on("s.n++", source="fromStream('in').partitionBy(e => e.body ? 'json' : 'other')"))
    assert [await admin.projection_state("p", partition=name) for name in ("json", "other")] == [{"n": 3}, {"n": 1}]


@pytest.mark.parametrize("version", ["5.0"])
async def test_older_servers_pass_invalid_json_to_the_handler(run):
    assert await run(on("s.n++"), [NewEvent("E", b"{oops", is_json=True)]) == {"n": 1}


# --- Output and partitions


async def test_a_query_chooses_the_correlation_but_not_the_cause(run, conn):
    event = NewEvent.json("E", {}, {"$correlationId": "theirs"})
    own = "{$correlationId: 'mine', $causedBy: 'me'}"
    await run(on(f"emit('out', 'E', {{}}, {own}); linkTo('out', e, {own}); emit('out', 'E', {{}})"), [event])
    metadata = [json.loads(one.metadata) for one in await emitted(conn)]
    assert [one["$correlationId"] for one in metadata] == ["mine", "mine", "theirs"]
    assert {one["$causedBy"] for one in metadata} == {str(event.id)}


async def test_a_category_is_partitioned_by_the_streams_of_its_links(run, admin, conn):
    await conn.append("in", prices(1))
    await conn.append("list-1", NewEvent("$>", b"0@in"))
    await conn.append("list-2", [NewEvent("$>", b"0@in"), *prices(1)])
    await run(on("s.push(e.partition + ' ' + e.streamId)", "[]", "fromCategory('list').foreachStream()"))
    states = [await admin.projection_state("p", partition=name) for name in ("list-1", "list-2", "in")]
    assert states == [["list-1 in"], ["list-2 in", "list-2 list-2"], None]


async def test_link_stream_to_writes_a_reference(run, conn):
    await run(on("linkStreamTo('out', e.streamId)"), prices(1))
    assert [(one.type, one.data, one.is_json) for one in await emitted(conn)] == [("$@", b"in", False)]


async def test_created_runs_once_before_the_first_event_of_a_partition(run, admin, conn):
    created = "$created: (s, e) => { s.n = 10; emit('out', 'Made ' + e.partition, {}); return {}; }"
    handlers = f"{{$init: () => ({{n: 0}}), {created}, E: (s, e) => {{ s.n++; emit('out', 'E', {{}}); }}}}"
    query = f"fromStream('in').partitionBy(e => e.sequenceNumber % 2).when({handlers})"
    await run(query, prices())
    await admin.disable_projection("p")
    await admin.enable_projection("p")
    await run(query, prices(1))
    assert [one.type for one in await emitted(conn)] == ["Made 0", "E", "Made 1", "E", "E", "E"]
    assert await admin.projection_state("p", partition="1") == {"n": 12}


async def test_log_goes_to_the_logger_of_the_node(run, caplog):
    caplog.set_level(logging.INFO, "trio_extreme.embedded")
    with pytest.raises(ProjectionFaulted):
        await run("log('begin');" + on("log('price', e.body, 1); log('a\\nb'); throw 1"), prices(1))
    lines = [line.removeprefix("projection 'p': ") for line in caplog.messages if line.startswith("projection")]
    assert lines == ["begin", 'price {"price":400} 1', r"'a\nb'"]


# --- Errors


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [
        "s.n = e.body.missing.n",
        "throw new Error('no')",
        "emit('out', 'E', 'text')",
        "emit('out', 'E', {a: [[[[[[[[[[[[NaN]]]]]]]]]]]]})",
        "JSON.parse('\\n'.repeat(999) + '{')",
        "copyTo('out', e)",
        "s.n = ;",
    ],
)
async def test_an_error_names_its_line(run, code):
    with pytest.raises(ProjectionFaulted, match=r"\(line 4:\d+\); correct"):
        await run(f"fromStream('in').when({{\r\n  E(s, e) {{\n    s.n = 1;\n    {code}\n  }},\n}})", prices(1))


async def test_a_forbidden_emit_names_the_option(admin, conn):
    await conn.append("in", prices(1))
    with pytest.raises(ProjectionFaulted, match=r"'emit' is not allowed.*emit=True.*--emit"):
        await admin.create_projection("p", on("linkTo('out', e)"))


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("has_run", [False, True])
async def test_a_query_that_does_not_compile_has_no_state(node, conn, protocol, has_run):
    await conn.append("in", prices())
    async with admin_of(node, protocol) as admin:
        if has_run:
            await admin.ensure_projection("p", on("s.n++"))
        with pytest.raises(ProjectionFaulted):
            await admin.ensure_projection("p", "fromAll(.when", reset=False)
        for read in (admin.projection_state, admin.projection_result):
            began = trio.current_time()
            with pytest.raises(ProjectionFaulted, match="SyntaxError"):
                await read("p")
            # Like a server, the node keeps silent.
            assert trio.current_time() - began == pytest.approx(1, abs=0.1)
        await admin.ensure_projection("p", on("s.n++"), reset=False)
        assert await admin.projection_state("p") == {"n": 3}
