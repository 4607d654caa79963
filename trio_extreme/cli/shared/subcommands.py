"""The check that a command with subcommands was given one."""

import click

from trio_extreme.cli.shared.errors import USAGE


def require_subcommand() -> None:
    """Treat a group of commands without one of them as a usage error, which click 8.1 does not."""
    context = click.get_current_context()
    if context.invoked_subcommand is None:
        click.echo(context.get_help(), err=True)
        context.exit(USAGE)
