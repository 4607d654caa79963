"""One call of an `Admin` to the web interface of one node."""

from __future__ import annotations

from contextlib import suppress
from http import HTTPStatus
from typing import Any

import trio

from trio_extreme.client.administration.call import MAX_ANSWER, Call, probe_timeout
from trio_extreme.errors import ConnectionLost, TrioExtremeError
from trio_extreme.model.settings import Settings
from trio_extreme.net.http import Redirected, Request, Response, exchange
from trio_extreme.operations import admin


class Web:
    """HTTP/1.1 to one node. Each request has its own connection."""

    def __init__(self, call: Call, node: Settings) -> None:
        self._call = call
        self._node = node

    async def send(self, request: admin.AdminRequest) -> Any:
        """Send a request, and return the JSON of the answer."""
        call = self._call
        response = await self.exchange(request.method, request.target, request.encoded_body)
        call.may_have_changed = False
        if response.status not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            return request.read(response.status, response.body, call.secrets)
        # Servers answer 401 both to a wrong password and to a user who lacks the right. Every user may ping.
        if call.user is not None and (await self.exchange("GET", "/ping")).status == HTTPStatus.UNAUTHORIZED:
            raise call.rejected()
        raise call.denied()

    async def exchange(self, method: str, target: str, body: bytes = b"") -> Response:
        """Send an HTTP request, and return the response."""
        call = self._call
        content_type = {"content-type": "application/json"} if body else {}
        headers = {"accept": "application/json", **call.authorization, **content_type}
        http = Request(method, target, tuple(headers.items()), body)
        stream = await call.connect(self._node)
        try:
            call.may_have_changed = method != "GET"
            return await exchange(stream, self._node.address, http, max_body=MAX_ANSWER)
        except Redirected as error:
            call.may_have_changed = False
            raise admin.redirected(call.action, error.location) from None
        except ConnectionLost as error:
            raise call.failure(error) from error
        finally:
            await trio.aclose_forcefully(stream)

    async def is_ready(self) -> bool:
        """Return whether the node says that it serves requests."""
        info = await self.exchange("GET", "/info")
        return admin.is_ready(info.status, info.body)

    async def is_offered(self) -> bool:
        """Return whether there is a web interface at this address. A proxy's port for gRPC has none."""
        with trio.move_on_after(probe_timeout(self._node)), suppress(TrioExtremeError):
            return (await self.exchange("GET", "/ping")).status in (HTTPStatus.OK, HTTPStatus.UNAUTHORIZED)
        return False
