"""The views of projections, and of a stream's metadata and rights."""

import json
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import pytest
import trio

from tests.browsing.test_page import view
from tests.support.rights import store_default_acl
from trio_extreme import ANY, Acl, DefaultAcl, NewEvent, StreamMetadata, open_admin, open_connection
from trio_extreme.browsing import make_page
from trio_extreme.embedded import User, open_node
from trio_extreme.errors import ProjectionFaulted

SERVERS = [("3.9.4", False), ("5.0.11", False), ("20.10", True), ("23.10", False), ("23.10", True), ("26.1", True)]
every_server = pytest.mark.parametrize(("version", "grpc"), SERVERS)
both_protocols = pytest.mark.parametrize("grpc", [False, True])
WHEN = ".when({$init: () => ({n: 0}), $any: (s, e) => { if (e.eventType === 'Bad') throw new Error('oh'); s.n++; }})"
COUNT = "fromStream('a')" + WHEN
KATE = {"username": "kate", "password": "secret"}


@asynccontextmanager
async def open_page(version="23.10", *, grpc=False, projections=True, **user):
    """Yield a node, an admin's connection and `Admin`, and the page as this user sees it."""
    users = {"kate": User("secret")}
    async with open_node(port=None, version=version, projections=projections, users=users) as node:
        settings = node.settings.replace(grpc=True, port=node.http_port) if grpc else node.settings
        async with (
            open_connection(settings, connect=node.connect) as conn,
            open_admin(settings, connect=node.connect) as admin,
            open_connection(settings.replace(**user), connect=node.connect) as users_conn,
            open_admin(settings.replace(**user), connect=node.connect) as users_admin,
        ):
            yield node, conn, admin, make_page(users_conn, users_admin)


async def settle(node):
    with suppress(ProjectionFaulted):
        await node.wait_for_projections()


def rights(answer):
    return {one["right"]: (one["roles"], one["source"]) for one in answer["rights"]}


# --- projections


@pytest.mark.slow
@every_server
async def test_a_faulted_projection_comes_first_with_reason_lag_query_and_state(version, grpc):
    async with open_page(version, grpc=grpc) as (node, conn, admin, page):
        await admin.create_projection("z", COUNT)
        await admin.create_projection("fine", "fromStream('b')" + WHEN, emit=True)
        assert await view(page, "faults") == {"faulted": []}
        await conn.append("a", [NewEvent.json(kind, {}) for kind in ("Good", "Bad", "Good")])
        await settle(node)

        assert await view(page, "faults") == {"faulted": ["z"]}
        faulted, fine, *standard = (await view(page, "projections"))["projections"]
        assert (faulted["name"], faulted["faulted"], faulted["lag"]) == ("z", True, {"events": 2})
        assert "oh" in faulted["reason"]
        assert (fine["name"], fine["running"], fine["lag"]) == ("fine", True, {"events": 0})
        assert "$by_category" in [one["name"] for one in standard]
        assert await view(page, "projection?name=z") == faulted
        assert await view(page, "query?name=z") == {"query": COUNT, "emit": False}
        assert (await view(page, "query?name=fine"))["emit"]
        assert await view(page, "state?name=z") == {"state": '{"n": 1}', "cut": False}


@pytest.mark.slow
@both_protocols
@pytest.mark.parametrize(
    ("source", "events"),
    [("fromStream('a-1')", 2), ("fromStream('b; c: 7')", 1), ("fromStreams('a-1', 'a-2', 'none')", 3)],
)
async def test_a_stopped_projection_lags_although_its_progress_is_100(grpc, source, events):
    async with open_page(grpc=grpc) as (node, conn, admin, page):
        await conn.append("a-1", NewEvent.json("Good", {}))
        await admin.create_projection("count", source + WHEN)
        await settle(node)
        await admin.disable_projection("count")
        for stream in ("a-1", "a-1", "a-2", "b; c: 7"):
            await conn.append(stream, NewEvent.json("Good", {}))
        shown = await view(page, "projection?name=count")
        assert (shown["running"], shown["progress"], shown["lag"]) == (False, 100, {"events": events})


@every_server
async def test_the_lag_in_the_log_is_in_bytes(version, grpc, autojump_clock):
    async with open_page(version, grpc=grpc) as (_, conn, admin, page):
        await conn.append("a", NewEvent("Large", bytes(50_000)))
        await conn.append("a", NewEvent("Small"))
        await trio.sleep(1)
        await admin.disable_projection("$streams")
        await conn.append("a", NewEvent("Large", bytes(10_000)))
        await conn.append("a", NewEvent("Small"))
        assert 10_000 < (await view(page, "projection?name=$streams"))["lag"]["bytes"] < 20_000
        assert await view(page, "query?name=$streams") == {"query": None, "standard": True}
        assert await view(page, "state?name=$streams") == {"state": None}


@both_protocols
async def test_the_lag_is_unknown_to_a_user_who_may_not_read_the_source(grpc, autojump_clock):
    async with open_page(grpc=grpc, **KATE) as (_, _, admin, page):
        await admin.disable_projection("$streams")
        shown = await view(page, "projection?name=$streams")
        assert (shown["status"], shown["lag"]) == ("Stopped", None)


async def test_slow_reads_cost_only_the_lag(autojump_clock):
    async with open_page() as (node, _, admin, page):
        for one in await admin.projections():
            await admin.disable_projection(one.name)
        node.faults.answer_late(1.5, count=5)
        lags = [one["lag"] for one in (await view(page, "projections"))["projections"]]
        assert [lag is not None for lag in lags] == [True, False, False, False, False]


@pytest.mark.slow
@both_protocols
async def test_a_partition_has_its_own_state_and_a_large_one_is_cut(grpc):
    query = "fromAll().foreachStream().when({Set: (s, e) => ({text: 'ä'.repeat(e.body.size)})})"
    async with open_page(grpc=grpc) as (node, conn, admin, page):
        await conn.append("small", NewEvent.json("Set", {"size": 1}))
        await conn.append("large", NewEvent.json("Set", {"size": 100_000}))
        await admin.create_projection("texts", query)
        await settle(node)
        assert await view(page, "state?name=texts&partition=small") == {"state": '{"text": "ä"}', "cut": False}
        large = await view(page, "state?name=texts&partition=large")
        assert (len(large["state"]), large["cut"]) == (65_536, True)


@every_server
async def test_a_server_without_projections_has_no_faults(version, grpc, autojump_clock):
    async with open_page(version, grpc=grpc, projections=False) as (_, _, _, page):
        assert await view(page, "faults") == {"faulted": []}
        assert await view(page, "projections") == {"projections": []}
        assert "there is no projection 'a'" in (await view(page, "projection?name=a", status=502))["error"]
        assert await view(page, "query?name=a") == {"query": None}


async def test_a_user_who_may_not_see_projections_is_not_told_that_none_is_faulted(autojump_clock):
    async with open_page("5.0.11", username="", password="") as (_, _, _, page):
        for target in ("faults", "projections", "projection?name=a", "query?name=a", "state?name=a"):
            assert "anonymous users may not" in (await view(page, target, status=502))["error"]


# --- metadata


@every_server
async def test_each_right_is_shown_with_where_it_is_set(version, grpc, autojump_clock):
    metadata = StreamMetadata(
        max_count=2**63 - 1, max_age=timedelta(hours=1), truncate_before=0, acl=Acl(read=("kate", "staff"), delete=())
    )
    async with open_page(version, grpc=grpc, projections=False) as (_, conn, _, page):
        await conn.set_metadata("a", metadata)
        await store_default_acl(
            conn, DefaultAcl(user_streams=Acl(read="x", write="web"), system_streams=Acl(read="$ops"))
        )
        shown = await view(page, "metadata?name=a")
        assert shown["limits"] == {"maxCount": "9223372036854775807", "maxAge": "3600", "truncateBefore": "0"}
        assert shown["stored"] == metadata.to_json().decode()
        assert rights(shown) == {
            "read": (["kate", "staff"], "stream"),
            "write": (["web"], "defaults"),
            "delete": ([], "stream"),
            "read_metadata": (["$all"], "server"),
            "write_metadata": (["$all"], "server"),
        }
        log = await view(page, "metadata?name=$all")
        assert (log["stored"], log["limits"]) == (None, None)
        assert rights(log) == {
            "read": (["$ops"], "defaults"),
            "read_metadata": (["$admins"], "server"),
            "write_metadata": (["$admins"], "server"),
        }


@every_server
async def test_rights_that_a_user_may_not_see_are_not_guessed(version, grpc, autojump_clock):
    async with open_page(version, grpc=grpc, projections=False, **KATE) as (_, conn, _, page):
        await conn.set_metadata("a", StreamMetadata(acl=Acl(read="staff")))
        await conn.set_metadata("b", StreamMetadata(acl=Acl(read_metadata="staff")))
        shown = rights(await view(page, "metadata?name=a"))
        assert (shown["read"], shown["write"]) == ((["staff"], "stream"), (None, "defaults"))
        assert "'b'" in (await view(page, "metadata?name=b", status=502))["error"]


@both_protocols
async def test_invalid_metadata_is_shown_as_it_is_stored_and_gives_no_rights(grpc, autojump_clock):
    stored = {"$acl": {"$r": "staff"}, "$maxCount": "ten"}
    async with open_page(grpc=grpc, projections=False) as (_, conn, _, page):
        await conn.append("$$a", NewEvent.json("$metadata", stored))
        await conn.append("$$b", NewEvent("$metadata", b"\xff"))
        await conn.append("$settings", NewEvent.json("$settings", []))
        shown = await view(page, "metadata?name=a")
        assert (json.loads(shown["stored"]), rights(shown)["read"]) == (stored, (["$all"], "server"))
        assert ("$maxCount" in shown["problem"], shown["defaultsProblem"]) == (True, "no JSON object")
        assert (await view(page, "metadata?name=b"))["stored"] == r"\xff"


@both_protocols
async def test_the_metadata_of_a_deleted_stream_says_so(grpc, autojump_clock):
    async with open_page(grpc=grpc, projections=False) as (_, conn, _, page):
        for stream in ("soft", "hard"):
            await conn.append(stream, NewEvent("Born"))
            await conn.delete_stream(stream, expected=ANY, hard=stream == "hard")
        shown = await view(page, "metadata?name=soft")
        assert (shown["deleted"], shown["limits"]) == (True, {})
        assert "deleted" in (await view(page, "metadata?name=hard", status=502))["error"]
