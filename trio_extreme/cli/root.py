"""`trio-extreme`: the command that has all others."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from keyword import iskeyword

import click

from trio_extreme import __version__
from trio_extreme.cli.shared.errors import FAILED
from trio_extreme.cli.shared.log import set_up_log
from trio_extreme.cli.shared.output import notice
from trio_extreme.cli.shared.running import INTERRUPTED, require_subcommand

NAME = "trio-extreme"
_NAMES = (
    *("append", "browse", "completion", "copy", "delete", "demo", "doctor", "export", "gossip", "group", "import"),
    *("listeners", "meta", "parked", "ping", "projection", "read", "report", "scavenge", "serve", "translate"),
    *("user", "verify", "watch"),
)


class _Commands(Mapping[str, click.Command]):
    """All commands, each imported when it is needed: importing all of them takes longer than most of them run."""

    def __getitem__(self, name: str) -> click.Command:
        if name not in _NAMES:
            raise KeyError(name)
        module = f"{name}_" if iskeyword(name) else name
        command: click.Command = getattr(import_module(f"trio_extreme.cli.{module}"), module)
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(_NAMES)

    def __len__(self) -> int:
        return len(_NAMES)


_EPILOG = """\
Exit codes: 0 done, 1 failed, 2 wrong usage, 3 no connection, 4 not authenticated or
not allowed, 5 wrong expected event number, 130 interrupted (143 by SIGTERM).

\b
TRIO_EXTREME_URL       the server, such as eventstore://admin@localhost:1113
TRIO_EXTREME_PASSWORD  the password, if the URL has only a user
NO_COLOR               turns colours off
"""


@click.group(
    commands=_Commands(),
    context_settings={"help_option_names": ["--help", "-h"], "max_content_width": 100, "show_default": True},
    epilog=_EPILOG,
    invoke_without_command=True,
)
@click.version_option(__version__, prog_name=NAME)
def commands() -> None:
    """Append to, read and watch the streams of an Event Store, over TCP or gRPC.

    Results go to standard output: as text on a terminal, as JSON lines elsewhere. Everything else goes to standard
    error.
    """
    require_subcommand()


def run_command_line(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    if sys.stdout is None:
        # A socket would get its number, and our results with it.
        notice("Error: standard output is closed", "Try: the same command with >/dev/null")
        return FAILED
    set_up_log()
    try:
        # A command that lists its own repetition finds its words in `obj`.
        words = sys.argv[1:] if arguments is None else arguments
        # Left to itself on Windows, click expands variables and wildcards: `$$people` would become `$people`.
        code = commands.main(words, prog_name=NAME, standalone_mode=False, obj=words)
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except click.Abort:
        return INTERRUPTED
    return int(code or 0)
