"""The page for browsers: its views, and who may see them."""

import pytest
import trio

from tests.support.grpc_nodes import open_over_grpc
from tests.support.other_clients import create_as_other_clients
from tests.support.page_views import KATE, LOCAL, numbers, open_page, view
from trio_extreme import ALL, START, Filter, NakAction, NewEvent, PersistentSettings, open_admin
from trio_extreme.browsing import make_page, serve_page
from trio_extreme.embedded import open_node
from trio_extreme.errors import InvalidArgument
from trio_extreme.net.http import Request, exchange
from trio_extreme.testing import browse


@pytest.fixture
async def node():
    async with open_node(port=None, projections=True) as node:
        yield node


@pytest.fixture
async def page(node, conn):
    async with open_admin(node.settings, connect=node.connect) as admin:
        yield make_page(conn, admin)


async def test_a_stream_is_paged_from_its_end(conn, page, autojump_clock):
    await conn.append("people", [NewEvent("Born") for _ in range(120)])
    first = await view(page, "stream?name=people")
    assert numbers(first) == list(range(119, 69, -1))
    second = await view(page, f"stream?name=people&before={first['next']}")
    third = await view(page, f"stream?name=people&before={second['next']}")
    assert numbers(second) + numbers(third) == list(range(69, -1, -1))
    assert third["next"] is None


async def test_until_returns_only_newer_events(conn, page, autojump_clock):
    await conn.append("people", NewEvent("Born"))
    for name in ("stream?name=people", "log?name=people", "streams?name=people"):
        shown = await view(page, name)
        again = await view(page, f"{name}&until={shown['first']}")
        assert not again.get("events", again.get("streams"))
    shown = await view(page, "log?")
    await conn.append("people", NewEvent("Moved"))
    assert [event["type"] for event in (await view(page, f"log?until={shown['first']}"))["events"]] == ["Moved"]
    assert numbers(await view(page, "stream?name=people&until=0")) == [1]


async def test_streams_are_listed_once_and_newest_first(conn, page, autojump_clock):
    for stream in ("order-1", "order-2", "people", "order-1"):
        await conn.append(stream, NewEvent("Written"))
    await trio.sleep(1)
    streams = (await view(page, "streams"))["streams"]
    assert [(one["stream"], one["number"]) for one in streams] == [("order-1", "1"), ("people", "0"), ("order-2", "0")]
    assert [one["stream"] for one in (await view(page, "streams?name=order"))["streams"]] == ["order-1", "order-2"]
    assert any(one["stream"] == "$ce-order" for one in (await view(page, "streams?system=1"))["streams"])


async def test_a_long_search_returns_partial_results(conn, page, autojump_clock, monkeypatch):
    monkeypatch.setattr("trio_extreme.browsing.views._SEARCH_TIME", -1)
    monkeypatch.setattr("trio_extreme.browsing.views._PAGE_SIZE", 1)
    await conn.append("people", [NewEvent("Born") for _ in range(9)])
    answer, found, steps = {"next": ""}, 0, 0
    while answer["next"] is not None:
        steps += 1
        answer = await view(page, f"log?type=Born&before={answer['next']}")
        found += len(answer["events"])
    assert (found, steps > 3) == (9, True)


@pytest.mark.parametrize("name", ["stream", "log"])
@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.usefixtures("autojump_clock")
async def test_all_events_of_a_slow_answer_are_used(node, conn, page, name, count):
    await conn.append("people", [NewEvent("Born") for _ in range(count)])
    node.faults.delay(0.45)
    answer = await view(page, f"{name}?name=people")
    assert numbers(answer) == list(reversed(range(count)))
    assert name == "log" or answer["next"] is None


async def test_an_event_names_only_neighbours_that_can_be_read(conn, page, autojump_clock):
    async def neighbours(number):
        event = await view(page, f"event?name=people&number={number}")
        return event["earlier"], event["later"]

    await conn.append("people", [NewEvent("Born") for _ in range(3)])
    assert [await neighbours(number) for number in range(3)] == [(None, "1"), ("0", "2"), ("1", None)]
    await conn.update_metadata("people", truncate_before=1)
    assert await neighbours(1) == (None, "2")


async def test_the_server_is_named(node, page, autojump_clock):
    assert await view(page, "server") == {"address": node.settings.address}


async def test_an_event_is_shown_with_its_link_and_to_the_last_digit(conn, page, autojump_clock):
    await conn.append(
        "order-1", NewEvent("Placed", b'{"total": 1.10, "id": 12345678901234567890}', metadata=b"\xff\x00")
    )
    await trio.sleep(1)
    event = await view(page, "event?name=$ce-order&number=0")
    assert event["data"] == '{"total": 1.10, "id": 12345678901234567890}'
    assert event["metadata"] == "ff00"
    assert (event["stream"], event["link"]["stream"], event["resolved"]) == ("order-1", "$ce-order", True)


async def test_correlated_events_are_found(conn, page, autojump_clock):
    for stream, correlation in (("a", "1"), ("b", "2"), ("c", "1")):
        await conn.append(stream, NewEvent.json("Done", {}, metadata={"$correlationId": correlation * 8}))
    assert [event["stream"] for event in (await view(page, "log?correlation=11111111"))["events"]] == ["c", "a"]


async def test_events_are_counted_by_minute(conn, page, autojump_clock):
    await conn.append("people", [NewEvent("Born"), NewEvent("Born"), NewEvent("Moved")])
    (counts,) = (await view(page, "rates"))["minutes"].values()
    assert counts == {"Born": 2, "Moved": 1}
    assert (await view(page, "rates?since=99999999999"))["minutes"] == {}


async def test_groups_are_shown_with_their_backlog(conn, page, autojump_clock):
    await conn.append("people", [NewEvent("Born") for _ in range(3)])
    await conn.create_persistent("people", "mailers")
    (group,) = (await view(page, "groups"))["groups"]
    assert (group["stream"], group["group"], group["inFlight"], group["consumers"]) == ("people", "mailers", 0, 0)
    await create_as_other_clients(conn, "people", "others")
    await conn.append("people", [NewEvent("Born") for _ in range(1000)])
    await conn.create_persistent("people", "readers", PersistentSettings(start_from=0))
    # Servers do not say where a group without a checkpoint has begun, if its start is stored as -1.
    for group, behind, bound in ("mailers", 1000, "at most"), ("others", 500, "at least"), ("readers", 1003, "at most"):
        backlog = await view(page, f"backlog?stream=people&group={group}")
        assert (backlog["behind"], backlog["bound"]) == (behind, bound)
    await conn.append("people", NewEvent("Born"))
    assert (await view(page, "backlog?stream=people&group=readers"))["behind"] == 1004


@pytest.mark.slow
async def test_the_groups_that_are_left_out_are_counted(conn, page, autojump_clock):
    for number in range(200):
        await conn.create_persistent("people", f"group-{number}")
    assert (await view(page, "groups"))["more"] == 0
    await conn.create_persistent("people", "another")
    answer = await view(page, "groups")
    assert (len(answer["groups"]), answer["more"]) == (200, 1)


@pytest.mark.parametrize("byte", [b"a", b"\xff"], ids=["text", "binary"])
async def test_a_list_says_which_data_and_metadata_are_cut(conn, page, autojump_clock, byte):
    whole = byte * 65536
    await conn.append("files", [NewEvent("Saved", whole + byte, whole), NewEvent("Saved", whole, whole + byte)])
    listed = (await view(page, "stream?name=files"))["events"]
    assert [(event["isDataCut"], event["isMetadataCut"]) for event in listed] == [(False, True), (True, False)]
    for number in (0, 1):
        event = await view(page, f"event?name=files&number={number}")
        assert (event["isDataCut"], event["isMetadataCut"]) == (False, False)


async def test_a_group_on_all_is_shown_with_its_parked_events(autojump_clock):
    async with open_over_grpc() as (node, conn), open_admin(node.settings, connect=node.connect) as admin:
        page = make_page(conn, admin)
        await conn.append("order-1", NewEvent("Placed"))
        settings = PersistentSettings(start_from=START)
        await conn.create_persistent(ALL, "billing", settings, filter=Filter.by_stream("order-"))
        async with conn.subscribe_persistent(ALL, "billing") as events:
            await events.nak(await anext(events), action=NakAction.PARK)
        await trio.sleep(1)
        (group,) = (await view(page, "groups"))["groups"]
        group |= await view(page, "backlog?stream=$all&group=billing")
        assert (group["stream"], group["group"], group["behind"], group["parked"]) == (ALL, "billing", None, 1)
        parked = await view(page, "stream?name=$persistentsubscription-$all::billing-parked")
        assert [event["stream"] for event in parked["events"]] == ["order-1"]


@pytest.mark.parametrize(
    ("version", "user", "parked"), [("4.1.1", {}, 1), ("4.1.1", KATE, None), ("23.10", {}, 1), ("23.10", KATE, 1)]
)
async def test_parked_events_are_counted_if_the_user_or_the_server_can(version, user, parked, autojump_clock):
    async with open_page(version, projections=False, **user) as (_, conn, _, page):
        await conn.append("people", NewEvent("Born"))
        await conn.create_persistent("people", "mailers", PersistentSettings(start_from=0))
        async with conn.subscribe_persistent("people", "mailers") as events:
            await events.nak(await anext(events), action=NakAction.PARK)
        await trio.sleep(1)
        assert (await view(page, "backlog?stream=people&group=mailers"))["parked"] == parked


@pytest.mark.parametrize(
    ("target", "status", "reason"),
    [
        ("stream?name=people&before=x", 400, "before must be a whole number from 0, such as 2500, not 'x'"),
        ("event?name=people", 400, "lacks the value 'number'"),
        ("stream", 400, "lacks the value 'name'"),
        ("_search", 404, "no such page"),
        ("log?before=C:1", 400, "position must look like"),
    ],
)
async def test_a_wrong_address_is_explained(page, target, status, reason, autojump_clock):
    assert reason in (await view(page, target, status=status))["error"]


async def test_a_server_that_does_not_answer_is_reported(node, page, autojump_clock):
    node.faults.pause()
    assert (await view(page, "log", status=503))["error"] == "The server does not answer."


# --- access


@pytest.mark.parametrize(
    "headers",
    [
        [("host", "evil.example:2113")],
        [("host", "[")],
        [],
        [LOCAL, ("origin", "https://evil.example")],
        [LOCAL, ("origin", "http://127.0.0.1:8000")],
        [LOCAL, ("origin", "null")],
    ],
)
async def test_other_sites_are_refused(page, headers, autojump_clock):
    for target in ("/web/index.html", "/web/view/log"):
        assert (await page(Request("GET", target, tuple(headers)))).status == 403


async def test_only_get_is_allowed(page, autojump_clock):
    assert (await page(Request("POST", "/web/view/log", (LOCAL,)))).status == 405


async def test_every_answer_has_the_security_headers(page, autojump_clock):
    for target in ("index.html", "main.js", "style.css", "icon.svg", "view/log", "missing", "../page.py"):
        response = await page(Request("GET", f"/web/{target}", (LOCAL,)))
        assert "default-src 'self'; frame-ancestors 'none'" in response.header("content-security-policy")
        assert response.header("x-content-type-options") == "nosniff"
        assert response.status == (404 if target in ("missing", "../page.py") else 200)


async def test_serve_page_needs_the_token(page):
    async with trio.open_nursery() as nursery:
        address = await nursery.start(serve_page, page)
        _, _, host, token, path = address.split("/", 4)
        port = int(host.rpartition(":")[2])
        statuses = {f"/{token}/{path}": 200, f"/{path}": 403, f"/{token[:-1]}/{path}": 403, "*": 403}
        for target, status in statuses.items():
            method = "OPTIONS" if target == "*" else "GET"
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            async with stream:
                assert (await exchange(stream, host, Request(method, target))).status == status
        nursery.cancel_scope.cancel()


# --- testing.browse


async def test_browse_prints_the_address(node, capsys):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(browse, node)
        while not (printed := capsys.readouterr().out):  # noqa: ASYNC110 - printing sets no event
            await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert "see what is in the node: http://127.0.0.1:" in printed


async def test_browse_refuses_a_mock_clock(node, autojump_clock):
    with pytest.raises(InvalidArgument, match="leave `autojump_clock` out"):
        await browse(node)
