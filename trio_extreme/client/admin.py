"""`open_admin`, and every method of an `Admin`: what servers offer only over HTTP."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any, Generic, TypeVar, cast

import trio

from trio_extreme.client.opening import check_opening
from trio_extreme.engine.connecting import open_stream
from trio_extreme.errors import (
    AccessDenied,
    ConnectFailed,
    ConnectionClosed,
    ConnectionLost,
    InvalidArgument,
    NotAuthenticated,
    OperationTimedOut,
    OutcomeUnknown,
    ReadOnly,
    TrioExtremeError,
    Unsupported,
)
from trio_extreme.model.admin import ProjectionDetails, UserDetails
from trio_extreme.model.groups import GroupDetails, GroupSummary
from trio_extreme.model.nodes import join_address
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import Credentials, check_credentials
from trio_extreme.net.http import Headers, Redirected, Request, Response, exchange
from trio_extreme.net.transport import Connect, connect_tcp
from trio_extreme.operations import admin
from trio_extreme.operations.admin import AdminRequest

V = TypeVar("V")

_UNAUTHORIZED, _FORBIDDEN, _NOT_FOUND = 401, 403, 404
_MAX_BODY = 8 * 1024 * 1024
_INFO, _PING = "/info", "/ping"
"""Pages that every user may see whose name and password are right."""

_ENDED = "the block of open_admin() has ended"


@asynccontextmanager
async def open_admin(settings: Settings | str, *, connect: Connect | None = None) -> AsyncIterator[Admin]:
    """Manage users, projections and groups over HTTP, inside `async with`.

    `settings` may also be a URL, as for `Settings.from_url`. The server is the one at `http_host` and `http_port`.
    Entering the block sends nothing. When it ends, calls that other tasks are still making raise `ConnectionClosed`.
    Any number of tasks may share an `Admin`.

    Each call opens its own connection, within `connect_timeout`. A connection that is kept open might be closed by the
    server just when a change is sent, and then nobody could say whether the change was made.

    `connect` replaces the network in tests, as for `open_connection`. An embedded node's `connect` also reaches its web
    interface.
    """
    admin = Admin(check_opening(settings), connect or connect_tcp)
    try:
        yield admin
    finally:
        admin._close()  # noqa: SLF001 - the other half of Admin


class Admin:
    """The web interface of a server. `open_admin` makes it.

    Besides the errors that its own docstring names, each method may raise

    - `InvalidArgument`, and `ReadOnly` if the settings say `read_only=True`: nothing was sent.
    - `ConnectFailed` if nothing listens at the address.
    - `NotAuthenticated`, `AccessDenied`, `BadRequest`, `NotReady`, and `ServerError` for any other refusal.
    - `NotMaster` if only the cluster's master does this. Its `endpoint` is the address to use instead.
    - `ConnectionLost` if the connection breaks, and `OperationTimedOut` after `operation_timeout`. If a change may have
      been made by then, it is `OutcomeUnknown` instead.
    - `ProtocolError` for an answer that is not HTTP, lacks what it should have, or is larger than 8 MiB.

    No error shows a password or a token, even if the server repeats it. Nothing is sent twice. Cancelling a call closes
    its connection; a change may have been made all the same.
    """

    def __init__(self, settings: Settings, connect: Connect) -> None:
        host, port = settings.web_endpoint
        self._settings = settings.replace(host=host, port=port, nodes=(), cluster_dns="", tls=settings.web_tls)
        self._address = join_address(host, port)
        self._connect = connect
        self._calls: set[trio.CancelScope] = set()
        self._is_closed = False

    def __repr__(self) -> str:
        return f"<Admin of {self._address}>"

    # --- users

    async def users(self, *, credentials: Credentials | None = None) -> list[UserDetails]:
        """Return all users, sorted by name. Servers from 5.0 show them only to admins."""
        return await self._send(admin.list_users(), credentials)

    async def user(self, login: str, *, credentials: Credentials | None = None) -> UserDetails:
        """Return one user. Raises `UserNotFound`.

        Servers from 5.0 show users by name only to admins. Every user can look up their own account as `$current`.
        """
        return await self._send(admin.get_user(login), credentials)

    async def create_user(
        self,
        login: str,
        password: str,
        *,
        full_name: str = "",
        groups: Iterable[str] = (),
        credentials: Credentials | None = None,
    ) -> None:
        """Create a user.

        The user can log in at once, unless one of the same name was deleted shortly before: for about a second, servers
        remember the old password.

        If the user exists with the same password, nothing changes; with another password, this raises `UserExists`.
        """
        await self._send(admin.create_user(login, password, full_name, groups), credentials)

    async def update_user(
        self, login: str, *, full_name: str, groups: Iterable[str], credentials: Credentials | None = None
    ) -> None:
        """Replace the full name and the groups of a user. Raises `UserNotFound`."""
        await self._send(admin.update_user(login, full_name, groups), credentials)

    async def enable_user(self, login: str, *, credentials: Credentials | None = None) -> None:
        """Allow a disabled user to log in again. Raises `UserNotFound`."""
        await self._send(admin.enable_user(login), credentials)

    async def disable_user(self, login: str, *, credentials: Credentials | None = None) -> None:
        """Prevent a user from logging in until `enable_user`. Raises `UserNotFound`."""
        await self._send(admin.disable_user(login), credentials)

    async def delete_user(self, login: str, *, credentials: Credentials | None = None) -> None:
        """Delete a user. The name can be used again. Raises `UserNotFound`."""
        await self._send(admin.delete_user(login), credentials)

    async def reset_password(self, login: str, password: str, *, credentials: Credentials | None = None) -> None:
        """Set a user's password as an admin, without the current one. Raises `UserNotFound`."""
        await self._send(admin.reset_password(login, password), credentials)

    async def change_password(self, login: str, *, current: str, new: str) -> None:
        """Change a user's password as that user, with the current one.

        Raises `UserNotFound`, and `NotAuthenticated` if `current` is wrong or the user is disabled.
        """
        await self._send(admin.change_password(login, current, new), Credentials(login, current))

    # --- projections

    async def projections(self, *, credentials: Credentials | None = None) -> list[ProjectionDetails]:
        """Return all projections with their status."""
        return await self._send(admin.list_projections(), credentials)

    async def projection(self, name: str, *, credentials: Credentials | None = None) -> ProjectionDetails:
        """Return one projection with its status. Raises `ProjectionNotFound`."""
        return await self._send(admin.get_projection(name), credentials)

    async def projection_state(self, name: str, *, partition: str = "", credentials: Credentials | None = None) -> Any:
        """Return the state of a projection, or of one of its partitions, as parsed JSON.

        None means that it has no state, like the standard projections. Raises `ProjectionNotFound`.
        """
        return await self._send(admin.read_state(name, partition), credentials)

    async def enable_projection(self, name: str, *, credentials: Credentials | None = None) -> None:
        """Start a projection. It resumes where it stopped. Raises `ProjectionNotFound`."""
        await self._send(admin.command_projection(name, "enable"), credentials)

    async def disable_projection(self, name: str, *, credentials: Credentials | None = None) -> None:
        """Stop a projection. It keeps its position. Raises `ProjectionNotFound`."""
        await self._send(admin.command_projection(name, "disable"), credentials)

    async def reset_projection(self, name: str, *, credentials: Credentials | None = None) -> None:
        """Restart a projection from the beginning. Its old output is hidden, and written again.

        Raises `ProjectionNotFound`.
        """
        await self._send(admin.command_projection(name, "reset"), credentials)

    # --- groups of persistent subscriptions

    async def groups(self, stream: str | None = None, *, credentials: Credentials | None = None) -> list[GroupSummary]:
        """Return all groups, or those of one stream."""
        return await self._send(admin.list_groups(stream), credentials)

    async def group(self, stream: str, group: str, *, credentials: Credentials | None = None) -> GroupDetails:
        """Return one group with its settings and consumers. Raises `GroupNotFound`."""
        return await self._send(admin.get_group(stream, group), credentials)

    async def replay_parked(
        self, stream: str, group: str, *, stop_at: int | None = None, credentials: Credentials | None = None
    ) -> None:
        """Deliver the parked events of a group again, or only those before the parked event number `stop_at`.

        Parked events are in the stream `$persistentsubscription-STREAM::GROUP-parked`. Raises `GroupNotFound`, and
        `Unsupported` for `stop_at` on servers before 20.10, which would replay all of them.
        """
        await self._send(admin.replay_parked(stream, group, stop_at), credentials)

    # --- sending

    async def _send(self, request: AdminRequest[V], credentials: Credentials | None) -> V:
        if self._is_closed:
            raise ConnectionClosed(_ENDED)
        if request.changes and self._settings.read_only:
            raise ReadOnly(f"{request.action}: the settings say read_only=True")
        call = _Call(request, self._user(credentials))
        timeout = self._settings.operation_timeout
        with trio.move_on_after(timeout) as scope:
            self._calls.add(scope)
            try:
                return await self._answer(call)
            finally:
                self._calls.remove(scope)
        if self._is_closed:
            raise call.failure(ConnectionClosed(_ENDED))
        raise call.failure(
            OperationTimedOut(f"no answer from {self._address} within {timeout:g} s (operation_timeout)")
        )

    def _user(self, credentials: Credentials | None) -> Credentials | None:
        """Return the credentials for a request; None for anonymous."""
        if credentials is None:
            return self._settings.credentials
        check_credentials(credentials)
        return credentials

    def _close(self) -> None:
        self._is_closed = True
        for scope in self._calls:
            scope.cancel()

    async def _answer(self, call: _Call[V]) -> V:
        request = call.request
        if isinstance(request, admin.ReplayParked) and not await self._can_replay(call, request):
            return cast("V", None)  # noqa: ASYNC910 - `_can_replay` was a checkpoint
        response = await self._exchange(call, call.http)
        call.may_have_changed = False
        if response.status not in (_UNAUTHORIZED, _FORBIDDEN):
            return call.request.read(response.status, response.body, call.secrets)
        if call.user is None:
            raise AccessDenied(f"{request.action}: anonymous users may not do this; give a username and a password")
        who = f"user {call.user.login!r}" if call.user.login else "the user of this token"
        # Servers answer 401 both to a wrong password and to a user who lacks the right.
        if (await self._exchange(call, call.make_http("GET", _PING))).status == _UNAUTHORIZED:
            msg = f"{request.action}: the server does not accept {who}: check the password, and whether it is disabled"
            raise NotAuthenticated(msg)
        raise AccessDenied(f"{request.action}: {who} may not do this")

    async def _can_replay(self, call: _Call[Any], request: admin.ReplayParked) -> bool:
        """True if this server can replay parked events as requested. False if there is nothing to replay.

        Before 4.0 a replay never ends if no event was ever parked, and the group then ignores all later ones.
        """
        info = await self._exchange(call, call.make_http("GET", _INFO))
        version = admin.read_version(info.status, info.body)
        if version is None:
            return True
        if request.is_partial and version < (20, 10):
            feature = "a replay of only some parked events"
            raise Unsupported(feature, "20.10")
        if version >= (4, 0):
            return True
        group = await self._exchange(call, call.make_http("GET", request.group_page))
        parked = await self._exchange(call, call.make_http("GET", request.parked_page))
        # If the group is missing too, the server may say so.
        return group.status == _NOT_FOUND or parked.status != _NOT_FOUND

    async def _exchange(self, call: _Call[Any], http: Request) -> Response:
        """Send an HTTP request over a new connection, and return the response."""
        try:
            stream = await open_stream(self._settings, self._connect)
        except ConnectionLost as error:
            msg = f"{call.request.action}: could not connect to the web interface at {self._address}: {error}"
            raise ConnectFailed(msg, [error]) from error
        try:
            call.may_have_changed = http is call.http and call.request.changes
            return await exchange(stream, self._address, http, max_body=_MAX_BODY)
        except Redirected as error:
            raise call.request.redirected(error.location) from None
        except ConnectionLost as error:
            raise call.failure(error) from error
        finally:
            await trio.aclose_forcefully(stream)


class _Call(Generic[V]):
    """A request as one user sends it; `user` is None for anonymous."""

    def __init__(self, request: AdminRequest[V], user: Credentials | None) -> None:
        self.request = request
        self.user = user
        #: Texts that no error may show.
        self.secrets: tuple[str, ...] = ()
        self._headers: Headers = (("accept", "application/json"),)
        if user is not None:
            self._authorize(user)
        body = b"" if request.body is None else json.dumps(request.body).encode()
        self.http = self.make_http(request.method, request.target, body)
        #: True while a change is sent and not answered.
        self.may_have_changed = False

    def _authorize(self, user: Credentials) -> None:
        if user.token:
            self.secrets = (user.token,)
            self._headers += (("authorization", f"Bearer {user.token}"),)
            return
        if ":" in user.login:
            raise InvalidArgument(f"username: {user.login!r} contains a colon, which HTTP cannot express")
        pair = b64encode(f"{user.login}:{user.password}".encode()).decode()
        self.secrets = (pair, user.password)
        self._headers += (("authorization", f"Basic {pair}"),)

    def make_http(self, method: str, target: str, body: bytes = b"") -> Request:
        """Return an HTTP request that this user sends."""
        content_type = (("content-type", "application/json"),) if body else ()
        return Request(method, target, (*self._headers, *content_type), body)

    def failure(self, error: TrioExtremeError) -> TrioExtremeError:
        """Return the exception for a request that `error` left unanswered."""
        if self.may_have_changed:
            return OutcomeUnknown(f"{self.request.action}: {error}; it may or may not have been done")
        return type(error)(f"{self.request.action}: {error}")
