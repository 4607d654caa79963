"""The query of a standard projection configures it, on every version and over both protocols."""

import json

import pytest

from tests.embedded.web.visiting import ADMIN, basic
from tests.support.administering import PROTOCOLS, admin_of
from tests.support.copying import read
from trio_extreme import InvalidArgument, NewEvent, ProjectionFaulted, Unsupported, open_admin, open_connection
from trio_extreme.embedded import open_node, run_inline
from trio_extreme.net.http import Request, exchange

pytestmark = [pytest.mark.versions("26.1"), pytest.mark.node_options(projections=True)]


@pytest.fixture(params=PROTOCOLS)
async def admin(request, node):
    async with admin_of(node, request.param) as admin:
        yield admin


async def write(node, *streams, metadata=b""):
    async with open_connection(node.settings, connect=node.connect) as conn:
        for stream in streams:
            await conn.append(stream, NewEvent("Received", b"{}", metadata, is_json=True))


async def linked(node, stream):
    await node.wait_for_projections()
    async with open_connection(node.settings, connect=node.connect) as conn:
        return [link.data.decode().removeprefix("0@") for link in await read(conn, stream, resolve_links=False)]


@pytest.mark.parametrize(("name", "prefix"), [("$by_category", "$ce-"), ("$stream_by_category", "$category-")])
@pytest.mark.parametrize(
    ("query", "category"),
    [("first\n.", "eu"), ("last\n.", "eu.pay"), (" LAST\r\n-\r\n", "eu.pay.1-2"), (".", "eu.pay")],
)
async def test_the_query_chooses_the_separator(node, admin, *, name, prefix, query, category):
    await admin.update_projection(name, query)
    await write(node, "eu.pay.1-2-3", "plain")
    assert await linked(node, prefix + category) == ["eu.pay.1-2-3"]
    assert await linked(node, f"{prefix}eu.pay.1") == []


async def test_only_a_reset_links_the_earlier_events(node, admin):
    await write(node, "pay.1")
    await node.wait_for_projections()
    await admin.update_projection("$by_category", "last\n.")
    await write(node, "pay.2")
    assert await linked(node, "$ce-pay") == ["pay.2"]
    await admin.reset_projection("$by_category")
    assert await linked(node, "$ce-pay") == ["pay.1", "pay.2"]


async def test_ensure_compares_the_query(node, admin):
    await write(node, "pay.1")
    assert await admin.ensure_projection("$by_category", "first\n-") == "unchanged"
    with pytest.raises(InvalidArgument, match="reset"):
        await admin.ensure_projection("$by_category", "last\n.")
    outcomes = [await admin.ensure_projection("$by_category", "last\n.", reset=True) for _ in range(2)]
    assert (outcomes, await linked(node, "$ce-pay")) == (["updated", "unchanged"], ["pay.1"])


async def test_a_stopped_projection_stays_stopped(node, admin):
    await admin.disable_projection("$by_category")
    await admin.update_projection("$by_category", "last\n.")
    await write(node, "pay.1")
    assert await linked(node, "$ce-pay") == []
    await admin.enable_projection("$by_category")
    assert await linked(node, "$ce-pay") == ["pay.1"]


@pytest.mark.parametrize("query", ["middle\n.", "last\n::", "last .", "last\n.\n-", "fromAll()"])
async def test_an_invalid_query_faults_the_projection_until_it_is_corrected(node, admin, query):
    with pytest.raises(ProjectionFaulted, match="'first' or 'last'"):
        await admin.update_projection("$by_category", query)
    await write(node, "pay.1", "order-1")
    with pytest.raises(ProjectionFaulted):
        await admin.enable_projection("$by_category", watch=1)
    assert await linked(node, "$ce-order") == []
    await admin.update_projection("$by_category", "last\n.")
    assert await linked(node, "$ce-pay") == ["pay.1"]


async def test_the_query_chooses_the_key_of_the_correlation_id(node, admin):
    with pytest.raises(ProjectionFaulted, match="correlationIdProperty"):
        await admin.update_projection("$by_correlation_id", "trace")
    await admin.update_projection("$by_correlation_id", '{"correlationIdProperty": "trace"}')
    await write(node, "pay-1", metadata=json.dumps({"trace": "t", "$correlationId": "c"}).encode())
    assert (await linked(node, "$bc-t"), await linked(node, "$bc-c")) == (["pay-1"], [])


@pytest.mark.parametrize(
    ("name", "emit", "argument"),
    [("$streams", None, "name"), ("$by_event_type", None, "name"), ("$by_category", False, "emit")],
)
async def test_an_update_that_would_fault_the_projection_is_rejected(admin, name, emit, argument):
    with pytest.raises(InvalidArgument, match=argument):
        await admin.update_projection(name, "last\n.", emit=emit)
    assert (await admin.projection(name)).is_running


async def test_the_query_is_stored_in_the_file(tmp_path, autojump_clock):
    options = {"port": None, "projections": True, "path": tmp_path / "node.db", "run_sync": run_inline}
    async with open_node(**options) as node, admin_of(node, "http") as admin:
        await admin.update_projection("$by_category", "last\n.")
    async with open_node(**options) as node:
        await write(node, "pay.1")
        assert await linked(node, "$ce-pay") == ["pay.1"]


# --- servers that make a JavaScript projection of it


async def put(node, name, parameters):
    request = Request("PUT", f"/projection/{name}/query?{parameters}", (basic(*ADMIN),), b"last\n.")
    async with await node.connect(node.host, node.http_port) as stream:
        assert (await exchange(stream, f"{node.host}:{node.http_port}", request)).status == 200


@pytest.mark.parametrize(
    ("version", "name", "parameters", "is_faulted"),
    [
        ("22.10", "$by_category", "type=JS", True),
        ("23.10", "$by_category", "type=JS", False),
        ("23.10", "$by_category", "emit=no", True),
        ("23.10", "$streams", "", True),
    ],
)
async def test_the_update_of_another_client_can_fault_it(node, name, parameters, is_faulted):
    await put(node, name, parameters)
    async with admin_of(node, "http") as admin:
        assert (await admin.projection(name)).is_faulted == is_faulted


@pytest.mark.parametrize(
    ("version", "grpc"), [("4.1.1", False), ("22.10", False), ("20.10", True), ("22.10", True), ("23.10", True)]
)
async def test_an_older_server_keeps_its_projection_running(node, grpc):
    async with open_admin(node.settings.replace(port=node.http_port, grpc=grpc), connect=node.connect) as admin:
        await admin.update_projection("$by_category", "last\n.")
    await write(node, "pay.1")
    assert await linked(node, "$ce-pay") == ["pay.1"]


@pytest.mark.parametrize("version", ["20.10", "22.10"])
async def test_an_older_server_without_its_web_interface_is_not_updated(node):
    async with admin_of(node, "grpc") as admin:
        with pytest.raises(Unsupported, match=r"23\.6"):
            await admin.update_projection("$by_category", "last\n.")
        assert (await admin.projection("$by_category")).is_running
