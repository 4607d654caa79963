"""`open_admin`, and every method of an `Admin`: users, projections and groups."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any, Literal

from trio_extreme.admin import groups, projections, users
from trio_extreme.admin.deploying import Deployment
from trio_extreme.admin.details import ProjectionDetails, UserDetails
from trio_extreme.admin.sending import Sender
from trio_extreme.client.connection import check_opening
from trio_extreme.model.groups import GroupDetails, GroupSummary
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import Credentials
from trio_extreme.net.transport import Connect, connect_tcp

_WATCH = 2.0


@asynccontextmanager
async def open_admin(settings: Settings | str, *, connect: Connect | None = None) -> AsyncIterator[Admin]:
    """Manage users, projections and groups, inside `async with`.

    `settings` may also be a URL, as for `Settings.from_url`. With a gRPC address, calls use the server's gRPC services.
    Otherwise, or if the settings name another `http_host` or `http_port`, they use the web interface there. In a
    cluster, they go to the first node that is ready, and on to the next if that is safe.

    Entering the block sends nothing. When it ends, calls that other tasks are still making raise `ConnectionClosed`.
    Any number of tasks may share an `Admin`.

    Each call opens its own connection, within `connect_timeout`. A connection that is kept open might be closed by the
    server just when a change is sent, and then nobody could say whether the change was made.

    `connect` replaces the network in tests, as for `open_connection`. An embedded node's `connect` also reaches its web
    interface.
    """
    async with closing(Admin(check_opening(settings), connect or connect_tcp)) as admin:
        yield admin


@asynccontextmanager
async def closing(admin: Admin) -> AsyncIterator[Admin]:
    """Close an `Admin` at the end of the block."""
    try:
        yield admin
    finally:
        admin._sender.close()  # noqa: SLF001 - the other half of Admin


def fail_without_leader(admin: Admin) -> None:
    """Let the calls of this `Admin` raise at once instead of waiting for a leader."""
    admin._sender.waits_for_leader = False  # noqa: SLF001 - the other half of Admin


class Admin:
    """The users, projections and groups of a server. `open_admin` makes it.

    Besides the errors that its own docstring names, each method may raise

    - `InvalidArgument`, and `ReadOnly` if the settings say `read_only=True`: nothing was sent.
    - `ConnectFailed` if nothing listens at the address.
    - `NotAuthenticated`, `AccessDenied`, `BadRequest`, `NotReady`, and `ServerError` for any other refusal.
    - `NotMaster` if only the cluster's master does this. Its `endpoint` is the address to use instead.
    - `ConnectionLost` if the connection breaks, and `OperationTimedOut` after `operation_timeout`. If a change may have
      been made by then, it is `OutcomeUnknown` instead.
    - `ProtocolError` for an answer that is invalid, lacks what it should have, or is larger than 8 MiB.

    While a cluster has no leader, a read or a refused change waits for one, and raises its last error after
    `operation_timeout`. A change that may have been made is never sent again.

    No error shows a password or a token, even if the server repeats it. Cancelling a call closes its connection; a
    change may have been made all the same.
    """

    def __init__(self, settings: Settings, connect: Connect) -> None:
        self._sender = Sender(settings, connect)

    def __repr__(self) -> str:
        return f"<Admin of {self._sender.address}>"

    # --- users

    async def users(self, *, credentials: Credentials | None = None) -> list[UserDetails]:
        """Return all users, sorted by name. Servers from 5.0 show them only to admins."""
        return await self._sender.send(users.list_all(), credentials)

    async def user(self, login: str, *, credentials: Credentials | None = None) -> UserDetails:
        """Return one user. Raises `UserNotFound`.

        Servers from 5.0 show users by name only to admins. Every user can look up their own account as `$current`.
        """
        return await self._sender.send(users.look_up(login), credentials)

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
        await self._sender.send(users.create(login, password, full_name, groups), credentials)

    async def update_user(
        self, login: str, *, full_name: str, groups: Iterable[str], credentials: Credentials | None = None
    ) -> None:
        """Replace the full name and the groups of a user. Raises `UserNotFound`."""
        await self._sender.send(users.update(login, full_name, groups), credentials)

    async def enable_user(self, login: str, *, credentials: Credentials | None = None) -> None:
        """Allow a disabled user to log in again. Raises `UserNotFound`."""
        await self._sender.send(users.enable(login), credentials)

    async def disable_user(self, login: str, *, credentials: Credentials | None = None) -> None:
        """Prevent a user from logging in until `enable_user`. Raises `UserNotFound`."""
        await self._sender.send(users.disable(login), credentials)

    async def delete_user(self, login: str, *, credentials: Credentials | None = None) -> None:
        """Delete a user. The name can be used again. Raises `UserNotFound`."""
        await self._sender.send(users.delete(login), credentials)

    async def reset_password(self, login: str, password: str, *, credentials: Credentials | None = None) -> None:
        """Set a user's password as an admin, without the current one. Raises `UserNotFound`."""
        await self._sender.send(users.reset_password(login, password), credentials)

    async def change_password(self, login: str, *, current: str, new: str) -> None:
        """Change a user's password as that user, with the current one.

        Raises `UserNotFound`, and `NotAuthenticated` if `current` is wrong or the user is disabled.
        """
        await self._sender.send(users.change_password(login, current, new), Credentials(login, current))

    # --- projections

    async def projections(self, *, credentials: Credentials | None = None) -> list[ProjectionDetails]:
        """Return all projections with their status."""
        return await self._sender.send(projections.list_all(), credentials)

    async def projection(self, name: str, *, credentials: Credentials | None = None) -> ProjectionDetails:
        """Return one projection with its status. Raises `ProjectionNotFound`."""
        return await self._sender.send(projections.look_up(name), credentials)

    async def projection_state(self, name: str, *, partition: str = "", credentials: Credentials | None = None) -> Any:
        """Return the state of a projection, or of one of its partitions, as parsed JSON.

        None means that it has no state, like the standard projections. Where only gRPC is offered, so does an empty
        object. Raises `ProjectionNotFound`, and `ProjectionFaulted` after a second if its query does not compile.
        If it has failed at an event or is stopped, you get the last state. While its status shows that it is being
        loaded, as after an election, the call waits, and raises `NotReady` after `operation_timeout`.
        """
        return await self._sender.send(projections.read("state", name, partition), credentials)

    async def projection_result(self, name: str, *, partition: str = "", credentials: Credentials | None = None) -> Any:
        """Return the result of a projection: its state after `transformBy` and `filterBy`. See `projection_state`."""
        return await self._sender.send(projections.read("result", name, partition), credentials)

    async def ensure_projection(
        self,
        name: str,
        query: str,
        *,
        emit: bool = False,
        track_emitted_streams: bool | None = None,
        reset: bool = False,
        watch: float = _WATCH,
        credentials: Credentials | None = None,
    ) -> Literal["created", "updated", "unchanged"]:
        """Create a projection, or update it if its query or `emit` differ, and return what was done.

        Call it whenever your program starts; several replicas may do so at once. An update keeps the state, but a
        query with other sources or event types can get old events: pass `reset` to start over. A stopped projection
        stays stopped. Line endings make no difference.

        The other arguments are those of `create_projection`. An update cannot change `track_emitted_streams`, so
        another value than the stored one raises `InvalidArgument`; None accepts either. Raises `ProjectionFaulted` as
        `create_projection` does, also if nothing had to be changed.
        """
        deployment = Deployment(self._sender, credentials, name, watch)
        return await deployment.ensure(query, emit=emit, track=track_emitted_streams, reset=reset)

    async def create_projection(
        self,
        name: str,
        query: str,
        *,
        emit: bool = False,
        track_emitted_streams: bool = False,
        enabled: bool = True,
        watch: float = _WATCH,
        credentials: Credentials | None = None,
    ) -> None:
        """Create a continuous projection from a query in JavaScript, and start it.

        `emit` allows the query to call `emit`, `linkTo` and `linkStreamTo`. With `track_emitted_streams`, the server
        notes those streams, so that `delete_projection` can delete them. With `enabled=False` it is not started, which
        needs the web interface. Raises `ProjectionExists` and `ProjectionsNotRunning`.

        Servers accept any query, and fault the projection afterwards. So this call watches it until it has caught up,
        for at most `watch` seconds, and raises `ProjectionFaulted` with the server's reason. The faulted projection
        stays, and an update repairs it.
        """
        operation = projections.create(
            name, query, emit=emit, track_emitted_streams=track_emitted_streams, enabled=enabled
        )
        await Deployment(self._sender, credentials, name, watch).change(operation)

    async def update_projection(
        self,
        name: str,
        query: str,
        *,
        emit: bool | None = None,
        watch: float = _WATCH,
        credentials: Credentials | None = None,
    ) -> None:
        """Replace the query of a projection. It keeps its state, and with None its `emit`.

        A query with other sources or event types can get old events, so follow such an update with `reset_projection`.
        Raises `ProjectionNotFound`, and `ProjectionFaulted` as `create_projection` does.
        """
        await Deployment(self._sender, credentials, name, watch).change(projections.update(name, query, emit=emit))

    async def delete_projection(
        self,
        name: str,
        *,
        delete_emitted_streams: bool = False,
        delete_state_stream: bool = False,
        delete_checkpoint_stream: bool = False,
        credentials: Credentials | None = None,
    ) -> None:
        """Stop a projection of your own and delete it, with those of its streams that you name.

        Emitted streams are deleted only if they were tracked. Servers refuse to delete an aborted projection, so that
        one first runs for a moment. Raises `ProjectionNotFound`.
        """
        await Deployment(self._sender, credentials, name).delete(
            delete_emitted_streams=delete_emitted_streams,
            delete_state_stream=delete_state_stream,
            delete_checkpoint_stream=delete_checkpoint_stream,
        )

    async def enable_projection(
        self, name: str, *, watch: float | None = None, credentials: Credentials | None = None
    ) -> None:
        """Start a projection. It resumes where it stopped. Raises `ProjectionNotFound`.

        A faulted projection usually faults again. With `watch`, that raises `ProjectionFaulted`, as in
        `create_projection`.
        """
        if watch is None:
            await self._sender.send(projections.enable(name), credentials)
        else:
            await Deployment(self._sender, credentials, name, watch).change(projections.enable(name))

    async def disable_projection(self, name: str, *, credentials: Credentials | None = None) -> None:
        """Stop a projection. It keeps its position. Raises `ProjectionNotFound`."""
        await self._sender.send(projections.disable(name), credentials)

    async def abort_projection(self, name: str, *, credentials: Credentials | None = None) -> None:
        """Stop a projection without a checkpoint. It resumes at its last one. Raises `ProjectionNotFound`."""
        await self._sender.send(projections.abort(name), credentials)

    async def reset_projection(self, name: str, *, credentials: Credentials | None = None) -> None:
        """Restart a projection from the beginning, so that it writes its output again.

        When it first writes to a stream again, that hides the stream's old events and removes its rights and limits:
        set them again. Other streams keep their old events until you delete them. Raises `ProjectionNotFound`,
        and `InvalidArgument` for a projection of engine 2, which servers cannot reset.
        """
        await Deployment(self._sender, credentials, name).reset()

    # --- groups of persistent subscriptions

    async def groups(self, stream: str | None = None, *, credentials: Credentials | None = None) -> list[GroupSummary]:
        """Return all groups, or those of one stream. Groups on the whole log have the stream "$all"."""
        return await self._sender.send(groups.list_all(stream), credentials)

    async def group(self, stream: str, group: str, *, credentials: Credentials | None = None) -> GroupDetails:
        """Return one group with its settings and consumers. Raises `GroupNotFound`."""
        return await self._sender.send(groups.look_up(stream, group), credentials)

    async def replay_parked(
        self, stream: str, group: str, *, stop_at: int | None = None, credentials: Credentials | None = None
    ) -> None:
        """Deliver the parked events of a group again, or only those before the parked event number `stop_at`.

        Parked events are in the stream `$persistentsubscription-STREAM::GROUP-parked`. Replayed events are only in
        the server's memory until they are handled: a restart, an election or an update loses them, so replay while a
        consumer runs. A smaller `stop_at` than an earlier one parks the events in between again. With 0 nothing is
        replayed, and it is only checked that the group exists.

        Raises `GroupNotFound`, and `Unsupported` for `stop_at` on servers before 20.10, which would replay all of them.
        """
        await self._sender.send(groups.replay_parked(stream, group, stop_at), credentials)
