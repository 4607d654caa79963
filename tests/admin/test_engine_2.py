"""Projections of engine 2: the traits that the node has from 26.1, and the resets that would have no effect."""

import pytest
import trio

from tests.support.copying import read
from tests.support.projecting import admin_of, create_by_http, place, query
from trio_extreme import Credentials, InvalidArgument, open_connection
from trio_extreme.admin import projections
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.slow


@pytest.fixture
async def opened(autojump_clock):
    async with (
        open_node(version="26.1", port=None, projections=True) as node,
        open_connection(node.connection_string, connect=node.connect) as conn,
        admin_of(node) as admin,
    ):
        await create_by_http(node, "p", query(), "type=js&emit=true&engineversion=2")
        await place(conn, node, "order-1", 1, 2)
        yield node, conn, admin


async def test_the_node_shows_the_recorded_traits(opened):
    node, conn, admin = opened
    stored = (await read(conn, "$projections-p"))[-1].json()
    assert (stored["engineVersion"], stored["handlerType"]) == (2, "js")
    details = await admin.projection("p")
    assert (details.status, details.progress, details.position, details.version) == ("Running", 0, "", 0)
    assert (details.processed, await read(conn, "invoices")) == (2, [])
    await admin.disable_projection("p")
    assert [event.metadata for event in await read(conn, "invoices")] == [b"", b""]
    assert (await read(conn, "$projections-p-checkpoint"))[-1].type == "$ProjectionCheckpoint.V2"
    await admin.update_projection("p", query("s.total += 100"), watch=0)
    await admin.enable_projection("p")
    await admin._sender.send(projections.reset("p"), None)
    node.faults.restart()
    await trio.sleep(5)
    assert await admin.projection_state("p") == {"total": 3}
    assert (await read(conn, "$projections-p"))[-1].json()["engineVersion"] == 2


@pytest.mark.parametrize("login", ["admin", "ops"], ids=["the stored definition", "the web interface"])
async def test_a_reset_is_refused_before_anything_is_changed(opened, login):
    _, conn, admin = opened
    options = {"emit": True, "watch": 0, "credentials": Credentials(login, "changeit")}
    assert await admin.ensure_projection("p", query(), reset=True, **options) == "unchanged"
    with pytest.raises(InvalidArgument, match=r"^reset: projection 'p' has engine 2.*under another name"):
        await admin.ensure_projection("p", query(""), reset=True, **options)
    with pytest.raises(InvalidArgument, match=r"^name: projection 'p' has engine 2"):
        await admin.reset_projection("p", credentials=options["credentials"])
    assert len(await read(conn, "$projections-p")) == 1
    assert await admin.ensure_projection("p", query(""), reset=False, **options) == "updated"
