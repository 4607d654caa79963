"""The progress bar of a copy."""

import trio

from trio_extreme.cli.shared.progress_bar import progress_bar
from trio_extreme.copying.copier import Copier
from trio_extreme.copying.reading.servers import Source
from trio_extreme.net.nursery import open_plain_nursery

_INTERVAL = 0.5
"""Seconds between updates."""


async def catch_up(copier: Copier, source: Source, name: str) -> None:
    """Show the progress until the copy has all that the source has now."""
    last = await source.last_in_log()
    async with open_plain_nursery() as nursery:
        nursery.start_soon(show_progress, copier, name, (last and last.position.commit) or None)
        await copier.caught_up()
        nursery.cancel_scope.cancel()


async def show_progress(copier: Copier, name: str, total: int | None) -> None:
    """Show the position, the rate and the lag until this is cancelled."""
    before = copier.status.events
    with progress_bar(name, total) as show:
        while True:
            await trio.sleep(_INTERVAL)
            status = copier.status
            rate = (status.events - before) / _INTERVAL
            before = status.events
            name = f"{rate:,.0f} events/s, {status.behind or 0:,.0f} s behind"
            show(status.position.commit if status.position else 0, name)
