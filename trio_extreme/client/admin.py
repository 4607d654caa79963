"""`open_admin`, and every method of an `Admin`: what servers offer only over HTTP."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urlencode

from trio_extreme.client.administration.sending import Sender
from trio_extreme.client.administration.web import WebCall
from trio_extreme.client.connection import check_opening
from trio_extreme.errors import ProjectionsNotRunning, Unsupported, UserExists
from trio_extreme.model.admin import ProjectionDetails, UserDetails
from trio_extreme.model.groups import GroupDetails, GroupSummary
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import MAX_NUMBER, Credentials, check_integer, utf8_size
from trio_extreme.net.transport import Connect, connect_tcp
from trio_extreme.operations import admin
from trio_extreme.operations.admin import AdminRequest, about_group, about_projection, about_user

_NOT_FOUND = 404


@asynccontextmanager
async def open_admin(settings: Settings | str, *, connect: Connect | None = None) -> AsyncIterator[Admin]:
    """Manage users, projections and groups over HTTP, inside `async with`.

    `settings` may also be a URL, as for `Settings.from_url`. The server is the one at `http_host` and `http_port`.
    With the address of a cluster, it is the first node that is ready, and a call goes on to the next if that is safe.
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
        admin._sender.close()  # noqa: SLF001 - the other half of Admin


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

    No error shows a password or a token, even if the server repeats it. No change is sent twice. Cancelling a call
    closes its connection; a change may have been made all the same.
    """

    def __init__(self, settings: Settings, connect: Connect) -> None:
        self._sender = Sender(settings, connect)

    def __repr__(self) -> str:
        return f"<Admin of {self._sender.address}>"

    # --- users

    async def users(self, *, credentials: Credentials | None = None) -> list[UserDetails]:
        """Return all users, sorted by name. Servers from 5.0 show them only to admins."""
        answer = await self._send(AdminRequest("listing users", "GET", "/users/"), credentials)
        return [admin.read_user(user) for user in admin.items(answer, "data")]

    async def user(self, login: str, *, credentials: Credentials | None = None) -> UserDetails:
        """Return one user. Raises `UserNotFound`.

        Servers from 5.0 show users by name only to admins. Every user can look up their own account as `$current`.
        """
        answer = await self._send(about_user("looking up", login, "GET"), credentials)
        return admin.read_user(admin.member(answer, "data", dict))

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
        admin.escape("login", login)  # other requests have the name in their path
        admin.check_password("password", login, password)
        body = {"loginName": login, **admin.user_profile(full_name, groups), "password": password}
        request = AdminRequest(f"creating user {login!r}", "POST", "/users/", body, {409: UserExists(login)})
        await self._send(request, credentials)

    async def update_user(
        self, login: str, *, full_name: str, groups: Iterable[str], credentials: Credentials | None = None
    ) -> None:
        """Replace the full name and the groups of a user. Raises `UserNotFound`."""
        await self._send(about_user("changing", login, "PUT", body=admin.user_profile(full_name, groups)), credentials)

    async def enable_user(self, login: str, *, credentials: Credentials | None = None) -> None:
        """Allow a disabled user to log in again. Raises `UserNotFound`."""
        await self._send(about_user("enabling", login, "POST", "/command/enable"), credentials)

    async def disable_user(self, login: str, *, credentials: Credentials | None = None) -> None:
        """Prevent a user from logging in until `enable_user`. Raises `UserNotFound`."""
        await self._send(about_user("disabling", login, "POST", "/command/disable"), credentials)

    async def delete_user(self, login: str, *, credentials: Credentials | None = None) -> None:
        """Delete a user. The name can be used again. Raises `UserNotFound`."""
        await self._send(about_user("deleting", login, "DELETE"), credentials)

    async def reset_password(self, login: str, password: str, *, credentials: Credentials | None = None) -> None:
        """Set a user's password as an admin, without the current one. Raises `UserNotFound`."""
        admin.check_password("password", login, password)
        body = {"newPassword": password}
        await self._send(
            about_user("resetting the password of", login, "POST", "/command/reset-password", body), credentials
        )

    async def change_password(self, login: str, *, current: str, new: str) -> None:
        """Change a user's password as that user, with the current one.

        Raises `UserNotFound`, and `NotAuthenticated` if `current` is wrong or the user is disabled.
        """
        admin.check_password("current", login, current)
        admin.check_password("new", login, new)
        body = {"currentPassword": current, "newPassword": new}
        request = about_user("changing the password of", login, "POST", "/command/change-password", body)
        await self._send(request, Credentials(login, current))

    # --- projections

    async def projections(self, *, credentials: Credentials | None = None) -> list[ProjectionDetails]:
        """Return all projections with their status."""
        request = AdminRequest("listing projections", "GET", "/projections/any", None, {404: ProjectionsNotRunning()})
        answer = await self._send(request, credentials)
        return [admin.read_projection(projection) for projection in admin.items(answer, "projections")]

    async def projection(self, name: str, *, credentials: Credentials | None = None) -> ProjectionDetails:
        """Return one projection with its status. Raises `ProjectionNotFound`."""
        return admin.read_projection(await self._send(about_projection("looking up", name, "GET"), credentials))

    async def projection_state(self, name: str, *, partition: str = "", credentials: Credentials | None = None) -> Any:
        """Return the state of a projection, or of one of its partitions, as parsed JSON.

        None means that it has no state, like the standard projections. Raises `ProjectionNotFound`.
        """
        page = "/state"
        if partition:
            utf8_size("partition", partition)
            page += "?" + urlencode({"partition": partition})
        return await self._send(about_projection("reading the state of", name, "GET", page), credentials)

    async def enable_projection(self, name: str, *, credentials: Credentials | None = None) -> None:
        """Start a projection. It resumes where it stopped. Raises `ProjectionNotFound`."""
        await self._send(about_projection("enabling", name, "POST", "/command/enable"), credentials)

    async def disable_projection(self, name: str, *, credentials: Credentials | None = None) -> None:
        """Stop a projection. It keeps its position. Raises `ProjectionNotFound`."""
        await self._send(about_projection("disabling", name, "POST", "/command/disable"), credentials)

    async def reset_projection(self, name: str, *, credentials: Credentials | None = None) -> None:
        """Restart a projection from the beginning. Its old output is hidden, and written again.

        Raises `ProjectionNotFound`.
        """
        await self._send(about_projection("resetting", name, "POST", "/command/reset"), credentials)

    # --- groups of persistent subscriptions

    async def groups(self, stream: str | None = None, *, credentials: Credentials | None = None) -> list[GroupSummary]:
        """Return all groups, or those of one stream."""
        if stream is not None:
            utf8_size("stream", stream)
        # The servers' page for one stream is missing if it has no group.
        answer = await self._send(AdminRequest("listing groups", "GET", "/subscriptions"), credentials)
        groups = map(admin.read_summary, admin.items({"groups": answer}, "groups"))
        return [group for group in groups if stream in (None, group.stream)]

    async def group(self, stream: str, group: str, *, credentials: Credentials | None = None) -> GroupDetails:
        """Return one group with its settings and consumers. Raises `GroupNotFound`."""
        return admin.read_group(await self._send(about_group("looking up", stream, group, "GET", "/info"), credentials))

    async def replay_parked(
        self, stream: str, group: str, *, stop_at: int | None = None, credentials: Credentials | None = None
    ) -> None:
        """Deliver the parked events of a group again, or only those before the parked event number `stop_at`.

        Parked events are in the stream `$persistentsubscription-STREAM::GROUP-parked`. Raises `GroupNotFound`, and
        `Unsupported` for `stop_at` on servers before 20.10, which would replay all of them.
        """
        page = "/replayParked"
        if stop_at is not None:
            check_integer("stop_at", stop_at, 0, MAX_NUMBER - 1, wanted="the number of a parked event, from 0 up")
            page += f"?stopAt={stop_at}"
        request = about_group("replaying the parked events of", stream, group, "POST", page)

        async def replay(call: WebCall) -> None:
            info = await call.exchange("GET", "/info")
            version = admin.read_version(info.status, info.body)
            if version and version < (20, 10) and stop_at is not None:
                raise Unsupported("a replay of only some parked events", "20.10")
            if version and version < (4, 0):
                # There a replay never ends if no event was ever parked, and the group then ignores all later ones.
                details = await call.exchange("GET", request.target.removesuffix(page) + "/info")
                name = admin.escape("group", f"$persistentsubscription-{stream}::{group}-parked")
                parked = await call.exchange("GET", f"/streams/{name}")
                if parked.status == _NOT_FOUND and details.status != _NOT_FOUND:
                    return
            await call.send()

        await self._sender.send(request, credentials, replay)

    # --- sending

    async def _send(self, request: AdminRequest, credentials: Credentials | None) -> Any:
        return await self._sender.send(request, credentials, WebCall.send)
