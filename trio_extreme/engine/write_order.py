"""Finds out, once for each session and user, whether the server carries out appends in the order they were sent."""

from collections.abc import Awaitable, Callable
from enum import Enum
from functools import partial
from typing import Any

import trio

from trio_extreme.engine.codec import EncodedCredentials
from trio_extreme.engine.current_session import CurrentSession
from trio_extreme.errors import TrioExtremeError
from trio_extreme.net.nursery import open_first_error_nursery
from trio_extreme.operations.base import Operation, RetryLater
from trio_extreme.operations.checks import CheckAccount, CheckSystemRights
from trio_extreme.operations.filtering import CheckFilterSupport

MAX_USERS = 1024
"""How many users' results are kept."""


class Disorder(Enum):
    """Why a server may reorder appends that are under way together. The values are for messages."""

    FORWARDED = "a follower may pass them on to the leader in another order"
    UNPRIVILEGED = "over TCP, servers keep the order only for members of $admins"
    ACROSS_STREAMS = "servers up to 5.0 keep the order only within a stream"


async def is_privileged(ask: Callable[[Operation[Any]], Awaitable[Any]], login: str) -> bool:
    """Return whether a user is in `$admins` or the server is insecure. `ask` sends a request as this user.

    Only then does a server keep the order over TCP. For others it looks up the rights for each request on its own.
    """
    is_admin: bool | None = await ask(CheckAccount(login))
    if is_admin is None:
        # That the read was allowed proves nothing yet, because system streams may be open to all.
        return login == "admin" or bool(await ask(CheckSystemRights()))
    return is_admin


class WriteOrder:
    """The results of one session. `on_kept` is called when it turns out that the order of a user is kept."""

    def __init__(self, current: CurrentSession, attempt_timeout: float, on_kept: Callable[[], None]) -> None:
        self._current = current
        self._attempt_timeout = attempt_timeout
        self._on_kept = on_kept
        # False also while the server is being asked.
        self._is_kept: dict[EncodedCredentials, bool] = {}
        # None until the server has been asked.
        self._reorders_streams: bool | None = None

    async def find_disorder(
        self, ask: Callable[[Operation[Any]], Awaitable[Any]], credentials: EncodedCredentials
    ) -> Disorder | None:
        """Return why a TCP server may reorder the appends of a user, if it may. `ask` sends a request as this user."""

        async def ask_version() -> None:
            traits = await ask(CheckFilterSupport())
            # Filters came with the release that keeps the order.
            self._reorders_streams = not traits.filters

        # Both questions share a round trip. If both fail, they do so for the same reason.
        async with open_first_error_nursery(lambda _: None) as nursery:
            if self._reorders_streams is None:
                nursery.start_soon(ask_version)
            is_kept = await is_privileged(ask, credentials.login)
        self.note(credentials, is_kept=is_kept)
        if not is_kept:
            return Disorder.UNPRIVILEGED
        return Disorder.ACROSS_STREAMS if self._reorders_streams else None

    def is_known_kept(self, credentials: EncodedCredentials) -> bool:
        """Return whether each stream is known to keep its order. The first call for a user asks the server."""
        if self._current.transport.keeps_order:
            return True
        if credentials in self._is_kept:
            return self._is_kept[credentials]
        if self._current.session is not None:
            self.note(credentials, is_kept=False)
            self._current.begin(self._ask, credentials)
        return False

    def note(self, credentials: EncodedCredentials, *, is_kept: bool) -> None:
        if len(self._is_kept) >= MAX_USERS:
            self._is_kept.clear()
        self._is_kept[credentials] = is_kept

    async def _ask(self, credentials: EncodedCredentials) -> None:  # noqa: ASYNC910 - a task that nobody waits for
        try:
            with trio.fail_after(self._attempt_timeout):  # noqa: ASYNC912 - without a session, nothing waits
                session = self._current.session
                is_kept = session is not None and await is_privileged(
                    partial(session.ask, credentials=credentials), credentials.login
                )
        except RetryLater, trio.TooSlowError:
            # The next append that has to wait asks again.
            self._is_kept.pop(credentials, None)
        except TrioExtremeError:
            pass
        else:
            self.note(credentials, is_kept=is_kept)
            if is_kept:
                self._on_kept()
