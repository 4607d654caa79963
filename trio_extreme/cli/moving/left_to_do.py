"""Lists what a copy or a restore cannot bring to the target, with the commands that do: groups, users, projections."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from typing import Any
from urllib.parse import quote as urlquote

from trio_extreme.admin.admin import open_admin
from trio_extreme.admin.details import UserDetails
from trio_extreme.cli.shared.options import flag_of
from trio_extreme.cli.shared.output import notice, quote
from trio_extreme.cli.shared.target import Target
from trio_extreme.copying.backup import Backup
from trio_extreme.copying.placing import UncopiedGroup
from trio_extreme.copying.servers import Source
from trio_extreme.errors import ProjectionsNotRunning, TrioExtremeError
from trio_extreme.model.groups import PersistentSettings
from trio_extreme.model.nodes import join_address
from trio_extreme.model.settings import web_tls_of
from trio_extreme.model.values import ALL, END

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
    """Print what the source has and the target lacks."""
    assert target.server is not None
    to = f" --url {target.server.url_for(target.server.settings.username)}"
    lines = list(_user_commands(await source.users(), await target.users(), to))
    try:
        lines += await _projection_commands(source, target, to)
    except TrioExtremeError as error:
        notice(f"projections are not copied, and cannot be compared: {error}")
    lines += _group_commands(groups, to)
    if lines:
        notice("these are not copied; the commands create them:", *(f"  {line}" for line in lines))


def _group_commands(groups: Iterable[UncopiedGroup], to: str) -> Iterator[str]:
    for stream, group, settings in groups:
        if stream == ALL:
            yield f"# group {quote(group)} of '$all': cut over again with an esdb:// URL, or create it by hand"
            continue
        # The start is left out, because a projection on the target numbers its events differently.
        values = asdict(settings.replace(start_from=END)) if settings else {}
        flags = [
            f" {flag_of(name)}{'' if value is True else f' {value}'}"
            for name, value in values.items()
            if value != getattr(PersistentSettings, name)
        ]
        yield f"trio-extreme group create {quote(stream)} {quote(group)}{''.join(flags)}{to}"


def _user_commands(users: dict[str, UserDetails], existing: dict[str, UserDetails], to: str) -> Iterator[str]:
    for login, user in users.items():
        if login not in existing and login not in _STANDARD_USERS:
            rights = "".join(f" --group {quote(group)}" for group in user.groups)
            name = f" --name {quote(user.full_name)}" if user.full_name else ""
            yield f"trio-extreme user create {quote(login)}{name}{rights}{to}"
        if user.disabled and not (login in existing and existing[login].disabled):
            yield f"trio-extreme user disable {quote(login)}{to}"


async def _projection_commands(source: Side, target: Side, to: str) -> list[str]:
    own, running = await source.projections()
    _, running_there = await target.projections()
    if running:
        notice("positions in $all and numbers in $ce-… and $et-… change: `trio-extreme translate` moves checkpoints")
    lines = []
    for name, (_, usual) in _STANDARD.items():
        ours, theirs = [str((await side.definition(name)).get("query") or usual) for side in (source, target)]
        if name in running and "".join(ours.split()) != "".join(theirs.split()):
            lines.append(
                f"# projection {name} is configured otherwise: {ours!r} on the source, {theirs!r} on the target"
            )
        if name in running - running_there:
            lines.append(f"trio-extreme projection enable {quote(name)}{to}")
        elif name in running_there - running and await source.definition(name):
            lines.append(f"trio-extreme projection disable {quote(name)}{to}")
    missing = [name for name in own if not await target.definition(name)]
    return lines + [_create_projection(source, target, name, await source.definition(name)) for name in missing]


def _create_projection(source: Side, target: Side, name: str, definition: dict[str, Any]) -> str:
    assert target.server is not None
    # Servers leave out what is false. If nothing is stored, nothing is known against either.
    emit, enabled = ("yes" if definition.get(key, not definition) else "no" for key in ("emitEnabled", "enabled"))
    path = urlquote(name, safe="")
    query = f"printf %s {quote(str(definition.get('query')))}"
    if source.server is not None:
        query = f"curl -u admin {_web_address(source.server)}/projection/{path}/query"
    new = f"{_web_address(target.server)}/projections/continuous?name={path}&type=JS&emit={emit}&enabled={enabled}"
    return f"{query} | curl -u admin --data-binary @- '{new}'"


def _web_address(server: Target) -> str:
    return f"{'https' if web_tls_of(server.settings) else 'http'}://{join_address(*server.settings.web_endpoint)}"
