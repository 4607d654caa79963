"""Deploying projections with `Admin`, over both protocols."""

import pytest
import trio

from tests.support.administering import PROTOCOLS, admin_of
from trio_extreme import (
    InvalidArgument,
    NewEvent,
    ProjectionExists,
    ProjectionFaulted,
    ProjectionNotFound,
    ProjectionsNotRunning,
    ReadOnly,
    ServerError,
    StreamNotFound,
    open_admin,
)
from trio_extreme.embedded import open_node

COUNT = "fromStream('orders')\n.when({$init: () => ({n: 0}), $any: s => { s.n++; }})"
TENS = COUNT.replace("n++", "n += 10")
LINK = "fromStream('orders').when({$any: (s, e) => { linkTo('seen', e); }})"


@pytest.fixture
async def node(autojump_clock):
    async with open_node(port=None, version="26.1", projections=True) as node:
        yield node


@pytest.fixture(params=PROTOCOLS)
async def admin(request, node):
    async with admin_of(node, request.param) as admin:
        yield admin


@pytest.fixture
def order(node, conn):
    async def order():
        await conn.append("orders", [NewEvent("placed", b"1")])
        await node.wait_for_projections()

    return order


@pytest.mark.slow
async def test_ensure_creates_updates_and_otherwise_writes_nothing(node, admin, order):
    await order()
    assert await admin.ensure_projection("p", COUNT) == "created"
    assert await admin.projection_state("p") == {"n": 1}
    end = node.store.log.end
    for same in (COUNT, "\ufeff" + COUNT.replace("\n", "\r\n") + "\r\n"):
        assert await admin.ensure_projection("p", same, reset=True) == "unchanged"
    assert node.store.log.end == end

    assert await admin.ensure_projection("p", TENS, reset=False) == "updated"
    await order()
    assert await admin.projection_result("p") == {"n": 11}
    assert await admin.ensure_projection("p", TENS, emit=True) == "updated"
    assert await admin.ensure_projection("p", TENS, emit=True) == "unchanged"
    with pytest.raises(ProjectionFaulted):
        await admin.ensure_projection("p", "fromStream(", reset=True)
    assert await admin.ensure_projection("p", TENS, reset=False) == "updated"
    assert await admin.projection_state("p") == {"n": 11}
    assert await admin.ensure_projection("p", COUNT, reset=True) == "updated"
    assert await admin.projection_state("p") == {"n": 2}

    await admin.disable_projection("p")
    assert await admin.ensure_projection("p", TENS, reset=False) == "updated"
    assert (await admin.projection("p")).status == "Stopped"
    with pytest.raises(InvalidArgument, match="'p' was created with False, and an update cannot change that"):
        await admin.ensure_projection("p", COUNT, emit=True, track_emitted_streams=True)
    await admin.delete_projection("p")
    assert await admin.ensure_projection("p", TENS) == "created"
    assert await admin.projection_state("p") == {"n": 20}


async def test_a_changed_query_needs_a_choice_and_keeps_emit(admin, conn, order):
    await admin.ensure_projection("p", LINK, emit=True)
    assert await admin.ensure_projection("p", LINK) == "unchanged"
    with pytest.raises(InvalidArgument, match=r"^reset: .*reset=True .* or reset=False"):
        await admin.ensure_projection("p", LINK + " // new")
    assert await admin.ensure_projection("p", LINK + " // new", reset=False) == "updated"
    await order()
    assert await conn.last_number("seen") == 0


@pytest.mark.parametrize("admin", ["http", pytest.param("grpc", marks=pytest.mark.long)], indirect=True)
async def test_replicas_that_deploy_at_once_make_one_change(admin, conn, order):
    async def deploy(query):
        outcomes = []

        async def replica():
            outcomes.append(await admin.ensure_projection("p", query, emit=True, reset=True))

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(replica)
        return sorted(outcomes)

    await order()
    assert await deploy(LINK) == ["created", "unchanged", "unchanged", "unchanged"]
    assert await deploy(LINK + " // new") == ["unchanged", "unchanged", "unchanged", "updated"]
    assert await conn.last_number("seen") == 1


async def test_a_query_that_fails_raises_the_servers_reason(admin, order):
    await order()
    with pytest.raises(ProjectionFaulted, match="projection 'p' is faulted: SyntaxError") as faulted:
        await admin.create_projection("p", "fromStream(")
    assert (faulted.value.name, faulted.value.reason) == ("p", (await admin.projection("p")).reason)
    # A second start of the same program must not look like a success, and a read must not hang.
    for call in (admin.ensure_projection("p", "fromStream("), admin.projection_state("p")):
        with pytest.raises(ProjectionFaulted, match="SyntaxError"):
            await call
    with pytest.raises(ProjectionFaulted, match=r"Event Position: orders: 0 Message: on purpose"):
        await admin.update_projection("p", COUNT.replace("s.n++", "throw new Error('on purpose')"))
    with pytest.raises(ProjectionFaulted, match="'emit' is not allowed"):
        await admin.ensure_projection("p", LINK, reset=False)
    assert await admin.ensure_projection("p", COUNT, reset=False) == "updated"
    assert await admin.projection_state("p") == {"n": 1}


@pytest.mark.slow
async def test_an_update_keeps_emit_and_a_delete_stops_the_projection_first(admin, conn, order):
    await admin.create_projection("p", LINK, emit=True, track_emitted_streams=True)
    with pytest.raises(ProjectionExists):
        await admin.create_projection("p", LINK)
    await admin.update_projection("p", LINK + " // new")
    await order()
    assert await conn.last_number("seen") == 0
    await admin.delete_projection("p", delete_emitted_streams=True)
    with pytest.raises(StreamNotFound):
        await conn.read_event("seen", 0)

    await admin.create_projection("p", LINK, emit=True)
    assert [event.number async for event in conn.read_stream("seen")] == [0]
    await admin.abort_projection("p")
    assert (await admin.projection("p")).status == "Aborted/Stopped"
    await admin.delete_projection("p")
    for call in (admin.delete_projection("p"), admin.update_projection("p", LINK), admin.projection_result("p")):
        with pytest.raises(ProjectionNotFound):
            await call


async def test_the_error_names_the_extra_if_the_node_has_no_engine(admin, monkeypatch):
    monkeypatch.setattr("trio_extreme.embedded.projections.own.engine.find_spec", lambda _: None)
    with pytest.raises(ServerError, match=r"pip install 'trio-extreme\[projections\]'"):
        await admin.create_projection("p", COUNT)


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_a_server_without_projections_says_so(protocol, autojump_clock):
    async with open_node(port=None, version="23.10") as node, admin_of(node, protocol) as admin:
        with pytest.raises(ProjectionsNotRunning):
            await admin.ensure_projection("p", COUNT)


@pytest.mark.parametrize("version", ["3.9.4", pytest.param("5.0", marks=pytest.mark.long)])
async def test_old_versions_deploy_over_http(version, autojump_clock):
    async with open_node(port=None, version=version, projections=True) as node, admin_of(node, "http") as admin:
        outcomes = [await admin.ensure_projection("p", query, reset=False) for query in (COUNT, COUNT, TENS)]
        assert outcomes == ["created", "unchanged", "updated"]


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda admin: admin.create_projection("", COUNT), InvalidArgument),
        (lambda admin: admin.create_projection("p", b"fromAll()"), InvalidArgument),
        (lambda admin: admin.create_projection("p", "\ufeff\n"), InvalidArgument),
        (lambda admin: admin.create_projection("p", COUNT, track_emitted_streams=True), InvalidArgument),
        (lambda admin: admin.update_projection("p", COUNT, emit="no"), InvalidArgument),
        (lambda admin: admin.ensure_projection("p", COUNT, reset="no"), InvalidArgument),
        (lambda admin: admin.ensure_projection("p", COUNT, watch=-1), InvalidArgument),
        (lambda admin: admin.delete_projection("$by_category"), InvalidArgument),
        (lambda admin: admin.delete_projection("p", delete_state_stream=1), InvalidArgument),
        (lambda admin: admin.ensure_projection("p", COUNT), ReadOnly),
        (lambda admin: admin.delete_projection("p"), ReadOnly),
    ],
)
async def test_nothing_is_sent_for_a_call_that_is_refused(call, error):
    async with open_admin("eventstore://db?read_only=true", connect=lambda *_: pytest.fail("it connects")) as admin:
        with pytest.raises(error):
            await call(admin)
