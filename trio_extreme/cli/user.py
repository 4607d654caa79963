"""`trio-extreme user`: manage the users of a server."""

from __future__ import annotations

import os
from dataclasses import asdict

import click

from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.input import Decoder
from trio_extreme.cli.shared.output import can_ask, clean, json_option
from trio_extreme.cli.shared.target import Target
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.cli.shared.web_interface import PORT, connect_web
from trio_extreme.cli.shared.yes_option import confirm, yes_option
from trio_extreme.model.admin import UserDetails

NEW_PASSWORD = "TRIO_EXTREME_NEW_PASSWORD"  # noqa: S105 - the name of the variable

_LIST_EPILOG = f"""\
Keys of a JSON line: login, full_name, groups, disabled.
{PORT}"""
_EPILOG = """\
Keys of the JSON line: login, result ("created", "updated", "enabled", "disabled",
"deleted", or "password set").
"""
_PASSWORD_EPILOG = f"""\
{_EPILOG}
The new password comes from {NEW_PASSWORD}, or with --password-stdin
from the first line of standard input, or you are asked for it twice. It cannot be an
argument, because other users of the machine could see it.
{PORT}"""


def _find_password(context: click.Context, _parameter: click.Parameter, from_stdin: bool) -> str:  # noqa: FBT001
    """Read the new password. It is never an argument, because other users can see those."""
    if from_stdin:
        try:
            with open(0, "rb", closefd=False) as stdin:
                data = stdin.readline()
                if b"\0" in data:
                    # In UTF-16 a line ends with more than one byte.
                    data += stdin.read()
            found = Decoder("standard input", data).decode(data).partition("\n")[0]
        except (CommandFailed, OSError) as error:
            raise click.UsageError(f"--password-stdin: {error}.") from None
    elif NEW_PASSWORD in os.environ:
        found = os.environ[NEW_PASSWORD]
    elif can_ask():
        prompt = f"New password of {clean(context.params.get('login', 'the user in the URL'))}"
        found = click.prompt(
            prompt, hide_input=True, confirmation_prompt=True, default="", show_default=False, err=True
        )
    else:
        msg = f"there is no new password, and no terminal to ask for it: set {NEW_PASSWORD}, or add --password-stdin."
        raise click.UsageError(msg)
    if not found:
        raise click.UsageError("the new password is empty, which servers do not accept.")
    return found


_login_argument = click.argument("login")
_password_option = click.option(
    "--password-stdin",
    "new_password",
    is_flag=True,
    callback=_find_password,
    help="Read the new password from standard input.",
)
_groups_option = click.option(
    "--group", "groups", multiple=True, metavar="GROUP", help="A group of the user, like '$admins'; can be repeated."
)


@click.group("user", short_help="Manage users.")
def user() -> None:
    """Create, change and delete the users of a server, as a member of $admins."""


@user.command("list", short_help="List the users.", epilog=_LIST_EPILOG)
@json_option
@url_option
async def list_users(target: Target, *, as_json: bool) -> None:
    """List all users."""
    async with connect_web(target) as admin:
        found = await admin.users()
    for user in found:
        await _show(user, as_json=as_json)


@user.command("info", short_help="Show a user.", epilog=_LIST_EPILOG)
@_login_argument
@json_option
@url_option
async def info(target: Target, *, login: str, as_json: bool) -> None:
    """Show one user."""
    async with connect_web(target) as admin:
        user = await admin.user(login)
    await _show(user, as_json=as_json)


async def _show(user: UserDetails, *, as_json: bool) -> None:
    groups = ", ".join(user.groups) or "no groups"
    words = f"{user.login}  {user.full_name or '-'}  ({groups}{', disabled' if user.disabled else ''})"
    await output.write_line(asdict(user), words, as_json=as_json)


@user.command("create", short_help="Create a user.", epilog=_PASSWORD_EPILOG)
@_login_argument
@click.option("--name", "full_name", default="", help="The full name.", show_default=False)
@_groups_option
@_password_option
@json_option
@url_option
async def create(
    target: Target, *, login: str, full_name: str, groups: tuple[str, ...], new_password: str, as_json: bool
) -> None:
    """Create a user, who can log in at once."""
    async with connect_web(target) as admin:
        await admin.create_user(login, new_password, full_name=full_name, groups=groups)
    await _report(login, "created", as_json=as_json)


@user.command("update", short_help="Change a user's name and groups.", epilog=_EPILOG + PORT)
@_login_argument
@click.option("--name", "full_name", help="The new full name.")
@_groups_option
@click.option("--no-groups", is_flag=True, help="Remove the user from all groups.")
@json_option
@url_option
async def update(
    target: Target, *, login: str, full_name: str | None, groups: tuple[str, ...], no_groups: bool, as_json: bool
) -> None:
    """Change the full name of a user, or replace all groups by those that you name."""
    if groups and no_groups:
        raise click.UsageError("--group and --no-groups contradict each other.")
    if full_name is None and not groups and not no_groups:
        raise click.UsageError("nothing to change: add --name, --group or --no-groups.")
    async with connect_web(target) as admin:
        known = await admin.user(login)
        kept = known.groups if not groups and not no_groups else groups
        await admin.update_user(login, full_name=known.full_name if full_name is None else full_name, groups=kept)
    await _report(login, "updated", as_json=as_json)


@user.command("enable", short_help="Allow a user to log in again.", epilog=_EPILOG + PORT)
@_login_argument
@json_option
@url_option
async def enable(target: Target, *, login: str, as_json: bool) -> None:
    """Allow a user to log in again."""
    async with connect_web(target) as admin:
        await admin.enable_user(login)
    await _report(login, "enabled", as_json=as_json)


@user.command("disable", short_help="Forbid a user to log in.", epilog=_EPILOG + PORT)
@_login_argument
@json_option
@url_option
async def disable(target: Target, *, login: str, as_json: bool) -> None:
    """Forbid a user to log in, until `user enable`."""
    async with connect_web(target) as admin:
        await admin.disable_user(login)
    await _report(login, "disabled", as_json=as_json)


@user.command("delete", short_help="Delete a user.", epilog=_EPILOG + PORT)
@_login_argument
@yes_option
@json_option
@url_option
async def delete(target: Target, *, login: str, yes: bool, as_json: bool) -> None:
    """Delete a user. On a terminal it asks for confirmation; elsewhere it needs --yes."""
    if not yes:
        await confirm(f"Delete user {login}?")
    async with connect_web(target) as admin:
        await admin.delete_user(login)
    await _report(login, "deleted", as_json=as_json)


@user.command("password", short_help="Change your own password.", epilog=_PASSWORD_EPILOG)
@_password_option
@json_option
@url_option
async def password(target: Target, *, new_password: str, as_json: bool) -> None:
    """Change the password of the user in the URL, who need not be an admin."""
    login = target.settings.username
    if not login:
        raise click.UsageError("whose password? Name the user in --url, like eventstore://jane@localhost:1113.")
    async with connect_web(target) as admin:
        await admin.change_password(login, current=target.settings.password, new=new_password)
    await _report(login, "password set", as_json=as_json)


@user.command("reset-password", short_help="Set the password of a user.", epilog=_PASSWORD_EPILOG)
@_login_argument
@_password_option
@json_option
@url_option
async def reset_password(target: Target, *, login: str, new_password: str, as_json: bool) -> None:
    """Set a new password for a user, without the current one."""
    async with connect_web(target) as admin:
        await admin.reset_password(login, new_password)
    await _report(login, "password set", as_json=as_json)


async def _report(login: str, result: str, *, as_json: bool) -> None:
    await output.report({"login": login, "result": result}, f"user {login}: {result}", as_json=as_json)
