"""Helpers that request pages, with or without a network."""

import json
from base64 import b64encode
from uuid import UUID

import trio

from trio_extreme.embedded.cluster.gossip import Endpoints, Epoch, Member
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.web.http import Web
from trio_extreme.embedded.web.node_pages import NodePages, Traffic
from trio_extreme.net.http import Request, exchange

ADMIN = ("admin", "changeit")
ENDPOINTS = Endpoints("10.0.0.11", 1113, 2113)
MASTER = Member(UUID(int=1), 1_614_852_672_123_450, State.MASTER, ENDPOINTS, 913, 1204, Epoch(0, 3, UUID(int=2)))


class Subject:
    """A node that has no network."""

    started = 1_614_852_000_000_000
    endpoints = ENDPOINTS

    def members(self):
        return [MASTER]

    def traffic(self):
        return [Traffic("10.0.0.9:4711", "10.0.0.11:1113", "my-app", 100, 2000, 30)]

    def traffic_of_all(self):
        return 150, 2500


def pages_of(desk, *, gossips=True):
    web = Web(desk.service)
    NodePages(desk.service, Subject(), web, gossips=gossips)
    return web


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
