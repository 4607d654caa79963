"""`trio-extreme ping`: measure how fast the server answers."""

import click
import trio

from trio_extreme.cli.shared.closed_pipe import ClosedPipe
from trio_extreme.cli.shared.options import json_option
from trio_extreme.cli.shared.output import write_result
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.cli.shared.url_option import url_argument

_EPILOG = """\
\b
  trio-extreme ping --count 10
  trio-extreme ping 'eventstore+seeds://h1:2113,h2:2113?mode=read'
"""


@click.command(epilog=_EPILOG)
@click.option("--count", type=click.IntRange(1), default=1, help="How often.")
@click.option("--interval", type=click.FloatRange(0), default=1.0, help="Seconds between pings.")
@json_option
@url_argument(ClosedPipe.SUCCEED)
async def ping(target: Target, *, count: int, interval: float) -> None:
    """Connect as the user in the URL, send pings, and print how long each took."""
    async with connect(target) as conn:
        for number in range(1, count + 1):
            seconds = await conn.ping()
            node = getattr(await anext(conn.changes()), "host", None)
            keys = {"number": number, "seconds": round(seconds, 6), "host": node}
            words = f"{number}: {seconds * 1000:.2f} ms from {node or target.address}"
            await write_result(keys, words)
            if number < count:
                await trio.sleep(interval)
