"""Other sites cannot use the node through a browser, and its page needs a login once admin has a password."""

import json

import pytest
import trio

from tests.embedded.web.visiting import ADMIN, basic, get
from trio_extreme import open_admin
from trio_extreme.embedded import User, open_node
from trio_extreme.net.http import Request, Response, exchange

BROWSER = {"user-agent": "Mozilla/5.0 (X11; Linux x86_64)", "accept-language": "en"}
JANE = json.dumps({"loginName": "jane", "fullName": "Jane", "password": "secret", "groups": ["$admins"]}).encode()


async def send(node, host, target, headers, body=b""):
    headers = (basic(*ADMIN), ("content-type", "application/json"), *headers.items())
    async with await node.connect(node.host, node.http_port) as stream:
        return (await exchange(stream, host, Request("POST" if body else "GET", target, headers, body))).status


@pytest.mark.parametrize(
    ("host", "headers", "is_served"),
    [
        ("other.example:2113", {"origin": "http://other.example:2113"}, False),
        ("other.example:2113", {"referer": "http://other.example:2113/"}, False),
        ("other.example:2113", {"sec-fetch-site": "same-origin"}, False),
        ("other.example:2113", BROWSER, False),
        ("localhost.other.example", BROWSER, False),
        ("[", BROWSER, False),
        ("127.0.0.1:2113", {"origin": "http://other.example"}, False),
        ("localhost:2113", {"origin": "http://localhost:8000"}, False),
        ("localhost:2113", {"origin": "null"}, False),
        ("localhost:2113", BROWSER | {"origin": "http://localhost:2113"}, True),
        ("192.168.1.5:2113", BROWSER, True),
        ("[::1]:2113", BROWSER, True),
        ("store.internal:2113", BROWSER, True),
        ("kurrentdb:2113", {}, True),
        (
            "db.default.svc.cluster.local",
            {"user-agent": "node", "sec-fetch-mode": "cors", "accept-language": "*"},
            True,
        ),
        ("kurrentdb:2113", {"user-agent": "Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4"}, True),
    ],
)
async def test_every_route_is_guarded(host, headers, is_served, autojump_clock):
    async with open_node(port=None, host="store.internal", version="23.10") as node:
        statuses = [await send(node, host, "/users/", headers, JANE)]
        statuses += [await send(node, host, path, headers) for path in ("/users/", "/gossip", "/missing")]
        assert statuses == ([201, 200, 200, 404] if is_served else [403] * 4)
        assert node.store.last_number("$user-jane") == (0 if is_served else -1)


async def show_page(_):
    await trio.lowlevel.checkpoint()
    return Response(200)


async def page_status(node, *login):
    return (await get(node, "/web/view/stream", headers=(basic(*login),) if login else ())).status


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_the_page_needs_an_admin_if_the_password_is_not_the_default(version, autojump_clock):
    async with open_node(port=None, version=version, users={"admin": User("own")}) as node:
        node.web.page = show_page
        for login in ((), ADMIN, ("ops", "changeit")):
            assert await page_status(node, *login) == 401
        assert (await get(node, "/web/index.html")).header("www-authenticate").startswith("Basic ")
        assert await page_status(node, "admin", "own") == 200


async def test_the_page_is_open_until_the_default_password_is_changed(autojump_clock):
    async with open_node(port=None) as node, open_admin(node.settings, connect=node.connect) as admin:
        node.web.page = show_page
        assert await page_status(node) == 200
        await admin.reset_password("admin", "own")
        await trio.sleep(1)
        assert await page_status(node) == 401
