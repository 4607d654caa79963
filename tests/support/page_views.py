"""Requests to the page of `browse`, without a browser."""

import json
import time
from contextlib import asynccontextmanager

import pytest

from trio_extreme import open_admin, open_connection
from trio_extreme.browsing import make_page
from trio_extreme.embedded import User, open_node
from trio_extreme.net.http import Request

LOCAL = ("host", "127.0.0.1:2113")

SERVERS = [("3.9.4", False), ("5.0.11", False), ("20.10", True), ("23.10", False), ("23.10", True), ("26.1", True)]
every_server = pytest.mark.parametrize(("version", "grpc"), SERVERS)
both_protocols = pytest.mark.parametrize("grpc", [False, True])
KATE = {"username": "kate", "password": "secret"}


@asynccontextmanager
async def open_page(version="23.10", *, grpc=False, projections=True, now=time.time, **user):
    """Yield a node, an admin's connection and `Admin`, and the page as this user sees it."""
    users = {"kate": User("secret")}
    async with open_node(port=None, version=version, projections=projections, users=users, now=now) as node:
        settings = node.settings.replace(grpc=True, port=node.http_port) if grpc else node.settings
        async with (
            open_connection(settings, connect=node.connect) as conn,
            open_admin(settings, connect=node.connect) as admin,
            open_connection(settings.replace(**user), connect=node.connect) as users_conn,
            open_admin(settings.replace(**user), connect=node.connect) as users_admin,
        ):
            yield node, conn, admin, make_page(users_conn, users_admin)


async def view(page, target, *, status=200):
    response = await page(Request("GET", f"/web/view/{target}", (LOCAL,)))
    assert response.status == status, response.body
    return json.loads(response.body)


def numbers(answer):
    return [int(event["number"]) for event in answer["events"]]
