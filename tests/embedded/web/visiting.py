"""Helpers that request pages, with or without a network."""

import json
from base64 import b64encode

import trio

from trio_extreme.net.http import Request, exchange

ADMIN = ("admin", "changeit")


def basic(login, password):
    return "authorization", "Basic " + b64encode(f"{login}:{password}".encode()).decode()


def ask(web, target, *headers, method="GET"):
    return web.answer(Request(method, target, headers))


def document(response):
    """Return the body of a successful JSON response."""
    assert response.status == 200
    assert dict(response.headers)["content-type"] == "application/json; charset=utf-8"
    return json.loads(response.body)


async def get(node, target, connect=None, **options):
    """Request a page, by default over an in-memory stream."""
    stream = await (connect or node.connect)(node.host, node.http_port)
    try:
        return await exchange(stream, f"{node.host}:{node.http_port}", Request("GET", target, **options))
    finally:
        await trio.aclose_forcefully(stream)
