"""`--yes`, and the question that it answers."""

from __future__ import annotations

import os

import click
import trio

from trio_extreme.cli.shared.errors import FAILED
from trio_extreme.cli.shared.output import can_ask, clean, notice

STDIN = 0


def _check(_context: click.Context, _parameter: click.Parameter, given: bool) -> bool:  # noqa: FBT001 - click's
    if not given and not can_ask():
        raise click.UsageError("there is no terminal to ask for confirmation: add --yes.")
    return given


yes_option = click.option("--yes", is_flag=True, callback=_check, help="Do not ask for confirmation.")


async def confirm(question: str) -> None:
    """Ask a question, and end the command unless the answer is yes."""
    click.echo(f"{clean(question)} [y/N]: ", nl=False, err=True)
    # In a thread, so that Ctrl-C and heartbeats work, and without Python's buffers, whose locks it would hold at exit.
    answer = await trio.to_thread.run_sync(os.read, STDIN, 100, abandon_on_cancel=True)
    if answer.strip().lower() not in (b"y", b"yes"):
        notice("nothing was changed")
        raise click.exceptions.Exit(FAILED)
