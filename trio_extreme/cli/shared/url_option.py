"""Which server, and as which user: `--url`, TRIO_EXTREME_URL, TRIO_EXTREME_PASSWORD, or a prompt for the password."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial, wraps
from typing import Any

import click
from click.core import ParameterSource

from trio_extreme.cli.shared.output import is_watched
from trio_extreme.cli.shared.running import run
from trio_extreme.cli.shared.target import Target
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.settings import Settings

DEFAULT_URL = "eventstore://localhost:1113"
PASSWORD = "TRIO_EXTREME_PASSWORD"  # noqa: S105 - the name of the variable

FIRST_ATTEMPTS = 3
"""They take at most 0.3 s, for a node that was started a moment ago. A user wants to know soon if there is none."""


def parse_url(text: str) -> Settings:
    """Return the settings of a URL. No error shows the URL, because it can hold a password."""
    try:
        settings = Settings.from_url(text)
    except InvalidArgument as error:
        raise click.BadParameter(str(error).removeprefix("url: ")) from None
    if (settings.first_attempts, settings.opening_timeout) == (Settings.first_attempts, Settings.opening_timeout):
        return settings.replace(first_attempts=FIRST_ATTEMPTS)
    return settings


def url_option(command: Callable[..., Awaitable[None]]) -> Callable[..., int]:
    """`--url`, for every command that needs a server. The command runs in Trio, and gets the server as `target`."""

    @click.option(
        "--url",
        "settings",
        type=parse_url,
        metavar="URL",
        envvar="TRIO_EXTREME_URL",
        default=DEFAULT_URL,
        show_envvar=True,
        help="The server, such as eventstore://admin@host:1113. The password comes from TRIO_EXTREME_PASSWORD, or you"
        " are asked for it. Settings of the library can follow a '?'.",
    )
    @wraps(command)
    def run_command(*, settings: Settings, subject: Settings | None = None, **options: Any) -> int:
        target = find_target(subject or settings, options.get("stream") or "")
        return run(partial(command, target, **options), target)

    return run_command


def url_argument(command: Callable[..., Awaitable[None]]) -> Callable[..., int]:
    """`[URL]`, for commands that examine a server; `--url` works too."""
    return click.argument("subject", type=parse_url, required=False, metavar="[URL]")(url_option(command))


def find_target(settings: Settings, stream: str = "", variable: str = PASSWORD) -> Target:
    """Return a server of the current command. If the URL names only a user, the password is in `variable`, or asked."""
    context = click.get_current_context()
    if settings.username and not settings.password:
        password = os.environ.get(variable)
        if password is None:
            if not is_watched():
                msg = f"there is no password for {settings.username!r}, and no terminal to ask for it: set {variable}."
                raise click.UsageError(msg)
            prompt = f"Password of {settings.username} at {settings.address}"
            password = click.prompt(prompt, hide_input=True, default="", show_default=False, err=True)
        try:
            settings = settings.replace(password=password)
        except InvalidArgument as error:
            raise click.UsageError(str(error)) from None
    target = Target(settings, stream=stream)
    if ParameterSource.COMMANDLINE in map(context.get_parameter_source, ("settings", "subject")):
        return replace(target, flag=f" --url {target.url_for(settings.username)}")
    return target
