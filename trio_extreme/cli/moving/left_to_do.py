"""Lists what a copy or a restore cannot bring to the target, with the commands that do: groups, users, projections.

The order matters. Projections would count placeholders, so the scavenge comes before them. Groups on their streams can
be placed only after they have run, so the last step repeats the cut-over.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from trio_extreme.admin.admin import open_admin
from trio_extreme.admin.details import UserDetails
from trio_extreme.cli.moving.group_steps import find_group_steps
from trio_extreme.cli.moving.steps import command_for, repeat_command
from trio_extreme.cli.shared.output import notice, print_command, quote
from trio_extreme.cli.shared.target import Target
from trio_extreme.copying.backup import Backup
from trio_extreme.copying.placing import UncopiedGroup
from trio_extreme.copying.record import Record
from trio_extreme.copying.servers import Server, Source
from trio_extreme.errors import ProjectionsNotRunning, TrioExtremeError

_STANDARD_USERS = ("admin", "ops")
_PROJECTIONS = "$projections-"
_STANDARD = {
    "$by_category": ("$ce-", "first -"),
    "$by_correlation_id": ("$bc-", '{"correlationIdProperty":"$correlationId"}'),
    "$by_event_type": ("$et-", ""),
    "$stream_by_category": ("$category-", "first -"),
    "$streams": ("$streams", ""),
}
"""The standard projections: the prefix of the streams that each writes, and its usual configuration."""
_TUNING = {
    "checkpointsDisabled": False,
    "checkpointAfterMs": 0,
    "checkpointHandledThreshold": 4000,
    "checkpointUnhandledBytesThreshold": 10_000_000,
    "pendingEventsThreshold": 5000,
    "maxWriteBatchLength": 500,
    "maxAllowedWritesInFlight": 0,
    "projectionExecutionTimeout": 0,
    "engineVersion": 1,
}
"""The options of a projection that `projection create` does not have, with the values that it gets without them."""


@dataclass(frozen=True)
class Side:
    """A source or a target. A backup has no `server`."""

    streams: Source
    server: Target | None = None

    async def users(self) -> dict[str, UserDetails]:
        """Return the users by their names. An insecure server does not list them, but its log may have some."""
        if self.server is not None:
            try:
                async with open_admin(self.server.settings) as admin:
                    return {user.login: user for user in await admin.users()}
            except TrioExtremeError:
                pass
        logins = {event.data.decode(errors="replace") async for page in self.streams.pages("$users") for event in page}
        users = {}
        for login in sorted(logins):
            if account := await self._last_object(f"$user-{login}"):
                name, groups = str(account.get("fullName") or ""), [str(one) for one in account.get("groups") or ()]
                users[login] = UserDetails(login, name, groups, bool(account.get("disabled")))
        return users

    async def projections(self) -> tuple[list[str], set[str]]:
        """Return the names of the projections of its users, and those of the standard ones that run."""
        if self.server is None:
            return await self._stored_projections()
        try:
            async with open_admin(self.server.settings) as admin:
                found = await admin.projections()
        except ProjectionsNotRunning:
            return [], set()
        own = [one.name for one in found if not one.name.startswith("$")]
        return own, {one.name for one in found if one.name in _STANDARD and one.is_running}

    async def definition(self, projection: str) -> dict[str, Any]:
        """Return what the server has stored about a projection; nothing if it is deleted."""
        definition = await self._last_object(_PROJECTIONS + projection)
        return {} if definition.get("deleted") else definition

    async def _stored_projections(self) -> tuple[list[str], set[str]]:
        backup = self.streams
        assert isinstance(backup, Backup)
        names = [stream.removeprefix(_PROJECTIONS) for stream in backup.streams(_PROJECTIONS)]
        own = [name for name in names if not name.startswith("$") and "handlerType" in await self.definition(name)]
        running = set()
        for name, (prefix, _) in _STANDARD.items():
            definition = await self.definition(name)
            if definition.get("enabled") or (not definition and backup.streams(prefix)):
                running.add(name)
        return own, running

    async def _last_object(self, stream: str) -> dict[str, Any]:
        for event in await self.streams.read(stream, None, 1, backwards=True):
            try:
                found = event.json()
            except ValueError:
                break
            return found if isinstance(found, dict) else {}
        return {}


async def list_left_to_do(source: Side, target: Side, groups: Iterable[UncopiedGroup]) -> None:
    """Print the steps that give the target what it lacks, in the order in which they must be run."""
    assert target.server is not None
    lines = list(_user_commands(await source.users(), await target.users(), target.server))
    of_groups = await find_group_steps(source.streams, target.streams, target.server, groups)
    of_projections = []
    try:
        of_projections = await _projection_commands(source, target, [group.stream for group in of_groups.waiting])
    except TrioExtremeError as error:
        notice(f"projections are not copied, and cannot be compared: {error}")
    changes_projections = any(not line.startswith("#") for line in of_projections)
    if changes_projections and await _has_placeholders(target):
        lines += [
            "# first remove the placeholders, or a projection can count them",
            command_for(target.server, "scavenge"),
        ]
    lines += of_projections + of_groups.lines
    if changes_projections or of_groups.waiting:
        action = "restore" if source.server is None else "cut over"
        lines.append(
            f"# then, when the projections have caught up, {action} again: that gives their streams their rights"
        )
        lines += [f"# and places {group}, with its waiting and parked events" for group in of_groups.waiting]
        lines.append(repeat_command(source.server, target.server))
    if lines:
        notice("these are not copied; run the commands in this order:", *(f"  {line}" for line in lines))


async def _has_placeholders(target: Side) -> bool:
    assert isinstance(target.streams, Server)
    return any(entry.has_placeholders for entry in (await Record(target.streams.conn).load()).entries)


def _user_commands(users: dict[str, UserDetails], existing: dict[str, UserDetails], server: Target) -> Iterator[str]:
    for login, user in users.items():
        if login not in existing and login not in _STANDARD_USERS:
            name = [f"--name {quote(user.full_name)}"] if user.full_name else []
            yield command_for(server, "user create", [login], name + [f"--group {quote(one)}" for one in user.groups])
        if user.disabled and not (login in existing and existing[login].disabled):
            yield command_for(server, "user disable", [login])


async def _projection_commands(source: Side, target: Side, needed_streams: Sequence[str]) -> list[str]:
    server = target.server
    assert server is not None
    own, running = await source.projections()
    _, running_there = await target.projections()
    if running:
        notice("positions in $all and numbers in $ce-… and $et-… change: `trio-extreme translate` moves checkpoints")
    # A group has events that wait even if the projection of its stream was stopped on the source.
    running |= {name for name, (prefix, _) in _STANDARD.items() for one in needed_streams if one.startswith(prefix)}
    lines = []
    for name, (_, usual) in _STANDARD.items():
        ours, theirs = [str((await side.definition(name)).get("query") or usual) for side in (source, target)]
        if name in running and "".join(ours.split()) != "".join(theirs.split()):
            lines.append(
                f"# projection {name} is configured otherwise: {ours!r} on the source, {theirs!r} on the target"
            )
        if name in running - running_there:
            lines.append(command_for(server, "projection enable", [name]))
        elif name in running_there - running and await source.definition(name):
            lines.append(command_for(server, "projection disable", [name]))
    for name in own:
        if not await target.definition(name):
            lines += _create_projection(server, name, await source.definition(name))
    return lines


def _create_projection(server: Target, name: str, definition: dict[str, Any]) -> Iterator[str]:
    """Yield the command that creates a projection, after a comment on each option that no command can set."""
    query = definition.get("query")
    is_ours = definition.get("mode", "Continuous") == "Continuous" and definition.get("handlerType", "JS") == "JS"
    if not (isinstance(query, str) and is_ours):
        yield f"# projection {name!r} is not a stored, continuous one in JavaScript: create it by hand if you need it"
        return
    # Servers leave out what is false or zero.
    if tuned := [
        f"{key}={definition[key]!r}" for key, usual in _TUNING.items() if definition.get(key, 0) not in (0, None, usual)
    ]:
        yield f"# projection {name!r} has {', '.join(tuned)} on the source: set that in the target's web interface"
    owner = definition["runAs"].get("name") if isinstance(definition.get("runAs"), dict) else None
    if owner and owner not in (server.settings.username, "$system"):
        yield f"# projection {name!r} runs as {owner!r} on the source: to keep that, put this user into the URL"
    emits = bool(definition.get("emitEnabled"))
    flags = {
        "--emit": emits,
        "--track-emitted-streams": emits and definition.get("trackEmittedStreams"),
        "--disabled": not definition.get("enabled"),
    }
    create = command_for(server, "projection create", [name, "-"], [flag for flag, is_on in flags.items() if is_on])
    yield f"{print_command(query)} | {create}"
