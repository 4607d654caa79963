"""The argument `engine`: a projection never gets another engine than the one that was asked for."""

from contextlib import asynccontextmanager

import pytest

from tests.support.administering import PROTOCOLS, admin_of
from tests.support.copying import read
from tests.support.projecting import query
from tests.support.web_server import WebServer, told
from trio_extreme import (
    ConnectionLost,
    Credentials,
    InvalidArgument,
    ServerError,
    Settings,
    Unsupported,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.net.http import Response

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]
protocols = pytest.mark.parametrize("protocol", PROTOCOLS)
QUERY = query("")


@asynccontextmanager
async def opened(protocol, version="26.1"):
    async with (
        open_node(port=None, version=version, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        admin_of(node, protocol) as admin,
    ):
        yield conn, admin


async def engines(conn, name):
    return [event.json().get("engineVersion") for event in await read(conn, f"$projections-{name}")]


@protocols
@pytest.mark.parametrize(("engine", "other"), [(1, 2), (2, 1)])
async def test_the_engine_is_stored_and_cannot_change(protocol, engine, other):
    async with opened(protocol) as (conn, admin):
        await admin.create_projection("p", QUERY, engine=engine)
        assert await admin.ensure_projection("p", QUERY, engine=engine) == "unchanged"
        for text in (QUERY, QUERY + ";"):
            with pytest.raises(InvalidArgument, match=f"^engine: projection 'p' has engine {engine}"):
                await admin.ensure_projection("p", text, engine=other)
        assert await admin.ensure_projection("p", QUERY + ";", reset=False) == "updated"
        assert await admin.ensure_projection("q", QUERY, engine=other) == "created"
        assert (await engines(conn, "p"), await engines(conn, "q")) == ([engine, engine], [other])
        await admin.disable_projection("p")
        assert await admin.ensure_projection("p", QUERY + ";", engine=engine) == "unchanged"


@protocols
async def test_an_operator_who_may_not_read_the_definition_is_told_that_engine_2_cannot_be_reset(protocol):
    operator = Credentials("ops", "changeit")
    async with opened(protocol) as (_, admin):
        await admin.create_projection("one", QUERY, engine=1)
        await admin.create_projection("two", QUERY, engine=2)
        await admin.reset_projection("one", credentials=operator)
        with pytest.raises(InvalidArgument, match="has engine 2"):
            await admin.reset_projection("two", credentials=operator)


@protocols
@pytest.mark.parametrize("version", ["20.10", "26.0"])
async def test_an_older_server_gets_no_request_for_engine_2(protocol, version):
    async with opened(protocol, version) as (conn, admin):
        await admin.ensure_projection("old", QUERY, engine=1)
        for method, name in (
            (admin.create_projection, "p"),
            (admin.ensure_projection, "p"),
            (admin.ensure_projection, "old"),
        ):
            with pytest.raises(Unsupported, match=r"since 26\.1"):
                await method(name, QUERY, engine=2)
        assert await engines(conn, "p") == []


@pytest.mark.parametrize(
    ("answer", "error"), [(told({}), Unsupported), (Response(404), ServerError), (b"", ConnectionLost)]
)
async def test_nothing_is_created_if_the_version_is_unknown(nursery, answer, error):
    async with open_admin(Settings(http_host="db"), connect=WebServer(nursery, answer).connect) as admin:
        with pytest.raises(error) as failed:
            await admin.create_projection("p", QUERY, engine=2)
    assert failed.type is error


@pytest.mark.parametrize(
    "options", [*({"engine": one} for one in (0, 3, -1, True, "2", 2.0)), {"track_emitted_streams": True, "engine": 2}]
)
async def test_invalid_arguments_send_nothing(nursery, options):
    async with open_admin(Settings(http_host="db"), connect=WebServer(nursery).connect) as admin:
        for method in (admin.create_projection, admin.ensure_projection):
            with pytest.raises(InvalidArgument, match=f"^{next(iter(options))}"):
                await method("p", QUERY, emit=True, **options)
