"""One call of an `Admin` to the web interface of one node."""

from __future__ import annotations

import json
from base64 import b64encode
from typing import Any

import trio

from trio_extreme.engine.connecting import open_stream
from trio_extreme.errors import (
    AccessDenied,
    ConnectFailed,
    ConnectionLost,
    InvalidArgument,
    NotAuthenticated,
    OutcomeUnknown,
    TrioExtremeError,
)
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import Credentials, check_credentials
from trio_extreme.net.http import Headers, Redirected, Request, Response, exchange
from trio_extreme.net.transport import Connect
from trio_extreme.operations.admin import AdminRequest

_UNAUTHORIZED, _FORBIDDEN = 401, 403
_MAX_BODY = 8 * 1024 * 1024


class WebCall:
    """The HTTP exchanges for one request of one user; `user` is None for anonymous."""

    def __init__(self, node: Settings, connect: Connect, request: AdminRequest, user: Credentials | None) -> None:
        #: The node that is asked.
        self.node = node
        self._connect = connect
        self._request = request
        self._user = user
        #: True while a change is sent and not answered.
        self._may_have_changed = False
        #: Texts that no error may show.
        self._secrets: tuple[str, ...] = ()
        self._headers: Headers = (("accept", "application/json"),)
        if user is not None:
            check_credentials(user)
            if ":" in user.login:
                raise InvalidArgument(f"username: {user.login!r} contains a colon, which HTTP cannot express")
            secret = user.token or b64encode(f"{user.login}:{user.password}".encode()).decode()
            self._secrets = (secret, user.password)
            self._headers += (("authorization", f"{'Bearer' if user.token else 'Basic'} {secret}"),)

    async def send(self) -> Any:
        """Send the request, and return the JSON of the answer."""
        request = self._request
        body = b"" if request.body is None else json.dumps(request.body).encode()
        response = await self.exchange(request.method, request.target, body)
        self._may_have_changed = False
        if response.status not in (_UNAUTHORIZED, _FORBIDDEN):
            return request.read(response.status, response.body, self._secrets)
        if self._user is None:
            raise AccessDenied(f"{request.action}: anonymous users may not do this; give a username and a password")
        who = f"user {self._user.login!r}" if self._user.login else "the user of this token"
        # Servers answer 401 both to a wrong password and to a user who lacks the right. Every user may ping.
        if (await self.exchange("GET", "/ping")).status == _UNAUTHORIZED:
            msg = f"{request.action}: the server does not accept {who}: check the password, and whether it is disabled"
            raise NotAuthenticated(msg)
        raise AccessDenied(f"{request.action}: {who} may not do this")

    async def exchange(self, method: str, target: str, body: bytes = b"") -> Response:
        """Send an HTTP request over a new connection, and return the response."""
        content_type = (("content-type", "application/json"),) if body else ()
        http = Request(method, target, (*self._headers, *content_type), body)
        address = self.node.address
        try:
            stream = await open_stream(self.node, self._connect)
        except ConnectionLost as error:
            msg = f"{self._request.action}: could not connect to the web interface at {address}: {error}"
            raise ConnectFailed(msg, [error]) from error
        try:
            self._may_have_changed = method != "GET"
            return await exchange(stream, address, http, max_body=_MAX_BODY)
        except Redirected as error:
            raise self._request.redirected(error.location) from None
        except ConnectionLost as error:
            raise self.failure(error) from error
        finally:
            await trio.aclose_forcefully(stream)

    def failure(self, error: TrioExtremeError) -> TrioExtremeError:
        """Return the exception for a request that `error` left unanswered."""
        if self._may_have_changed:
            return OutcomeUnknown(f"{self._request.action}: {error}; it may or may not have been done")
        return type(error)(f"{self._request.action}: {error}")
