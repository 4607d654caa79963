"""The view of a stream's metadata and rights."""

import json
from datetime import timedelta

from tests.support.page_views import KATE, both_protocols, every_server, open_page, view
from tests.support.rights import store_default_acl
from trio_extreme import ANY, Acl, DefaultAcl, NewEvent, StreamMetadata


def rights(answer):
    return {one["right"]: (one["roles"], one["source"]) for one in answer["rights"]}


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
        assert (await view(page, "metadata?name=b"))["stored"] == "ff"


@every_server
async def test_the_metadata_of_a_deleted_stream_says_so(version, grpc, autojump_clock):
    async with open_page(version, grpc=grpc, projections=False) as (_, conn, _, page):
        for stream in ("soft", "hard"):
            await conn.append(stream, NewEvent("Born"))
            await conn.delete_stream(stream, expected=ANY, hard=stream == "hard")
        shown = await view(page, "metadata?name=soft")
        assert (shown["deleted"], shown["limits"]) == (True, {})
        assert "deleted" in (await view(page, "metadata?name=hard", status=502))["error"]
