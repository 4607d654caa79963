"""The views of projections."""

from contextlib import suppress

import pytest
import trio

from tests.support.page_views import KATE, both_protocols, every_server, open_page, view
from trio_extreme import NewEvent
from trio_extreme.errors import ProjectionFaulted

WHEN = ".when({$init: () => ({n: 0}), $any: (s, e) => { if (e.eventType === 'Bad') throw new Error('oh'); s.n++; }})"
COUNT = "fromStream('a')" + WHEN


async def settle(node):
    with suppress(ProjectionFaulted):
        await node.wait_for_projections()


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
