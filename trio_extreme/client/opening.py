"""Argument checks of `open_connection` and `open_admin`."""

from __future__ import annotations

import trio

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.settings import Settings


def check_opening(settings: Settings | str) -> Settings:
    """Return the settings, which may be a URL. Raises `RuntimeError` if Trio is not running."""
    try:
        trio.lowlevel.current_task()
    except RuntimeError:
        msg = "trio_extreme needs Trio: start your program with trio.run(main), not with asyncio.run(main())"
        raise RuntimeError(msg) from None
    if isinstance(settings, str):
        return Settings.from_url(settings)
    if not isinstance(settings, Settings):
        msg = f"settings must be Settings or a URL such as 'eventstore://localhost:1113', not {type(settings).__name__}"
        raise InvalidArgument(msg)
    return settings
