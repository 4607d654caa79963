"""Lets an asyncio task sleep in a cancelled scope of anyio, which Starlette and FastAPI use.

anyio cancels such a task again at every turn of the event loop. A wait that outlasts its cancellation, as those of
`on_asyncio.py` and `service.py` do, would keep a processor busy.

A wait must see its first cancellation. It is shielded only after the second, so that an ordinary cancellation of
asyncio never runs code of anyio.
"""

import sys
from collections.abc import Awaitable


def shield_if_repeated(wait: Awaitable[object], cancellations: int) -> Awaitable[object]:
    """Return what to await after this number of cancellations. `Task.cancel` always interrupts it."""
    # anyio is not a dependency. A program that has its scopes has imported it.
    return _shielded(wait) if cancellations > 1 and sys.modules.get("anyio") else wait


async def _shielded(wait: Awaitable[object]) -> None:
    with sys.modules["anyio"].CancelScope(shield=True):
        await wait
