"""`trio-extreme verify`: find out without a server whether a backup is whole."""

from functools import partial

import click

from trio_extreme.cli.moving.backups import UNKNOWN, verify_backup
from trio_extreme.cli.shared.closed_pipe import ClosedPipe
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.options import json_option
from trio_extreme.cli.shared.output import counted, notice, report_change
from trio_extreme.cli.shared.running import run

_EPILOG = """\
\b
  trio-extreme verify backup.jsonl.gz

Keys of the output line: lines (the number of lines in the backup), newest (the
time of its newest event, or null).
"""
_HINT = "a new backup with `trio-extreme export '$all'`"


@click.command("verify", epilog=_EPILOG)
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True), required=False)
@json_option
def verify(*, file: str | None) -> int:
    """Check that FILE or standard input is a complete backup, exactly as `trio-extreme export '$all'` printed it.

    The command needs no server and writes no file. The exit code is 0 only if the backup is complete and unchanged. The
    command also prints the time of the newest event. The backup was made at that time, or later if the server was idle.
    """
    return run(partial(_verify, file), ClosedPipe.FINISH)


async def _verify(file: str | None) -> None:
    verifier = await verify_backup(file, _HINT)
    newest = verifier.newest and f"{verifier.newest:%Y-%m-%dT%H:%M:%S}Z"
    if newest:
        notice(f"the backup was made at {newest} or later: that is the time of its newest event")
    if not verifier.states_format:
        raise CommandFailed(UNKNOWN, _HINT)
    keys = {"lines": verifier.lines, "newest": newest}
    await report_change(keys, f"the backup is complete: {counted(verifier.lines, 'line')}")
