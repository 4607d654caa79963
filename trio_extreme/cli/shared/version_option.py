"""`--as VERSION`: which server the embedded node imitates."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from trio_extreme.embedded.versions import ALL_VERSIONS, find_version
from trio_extreme.errors import InvalidArgument

_LINES = "".join(f"  {version.name:<7}  {version.summary}\n" for version in ALL_VERSIONS.values())
SERVERS = f"""\
\b
The versions for --as, and what is new in each. 5.0 is short for 5.0.11.
{_LINES}"""


def version_option(help: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the option `--as`, whose value is the full name of a version."""
    return click.option(
        "--as", "version", type=_parse, default="4.1.1", metavar="VERSION", shell_complete=_complete, help=help
    )


def _parse(name: str) -> str:
    try:
        return find_version(name).name
    except InvalidArgument as error:
        raise click.BadParameter(str(error).removeprefix("version: ")) from None


def _complete(_context: click.Context, _parameter: click.Parameter, begun: str) -> list[str]:
    return [short for short in ALL_VERSIONS if short.startswith(begun)]
