"""Manages the user-defined indexes of a node, as an operator does with `curl`."""

import json

from tests.embedded.web.visiting import ADMIN, basic
from trio_extreme.net.http import Request, exchange

DEFINITION = {"filter": "rec => rec.schema.name == 'Placed'", "start": False}


async def ask_index(node, method, name, body=None, *, login=ADMIN):
    """Return the status and the JSON of the response."""
    headers = (basic(*login), ("content-type", "application/json"))
    request = Request(method, f"/v2/indexes/{name}", headers, b"" if body is None else json.dumps(body).encode())
    async with await node.connect(node.host, node.http_port) as stream:
        response = await exchange(stream, f"{node.host}:{node.http_port}", request)
    return response.status, json.loads(response.body or b"null")
