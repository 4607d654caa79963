"""Finds out, once for each session and user, whether the server carries out appends in the order they were sent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from trio_extreme.engine.codec import EncodedCredentials
from trio_extreme.engine.current_session import CurrentSession
from trio_extreme.errors import TrioExtremeError
from trio_extreme.operations.base import Operation, RetryLater
from trio_extreme.operations.checks import CheckAccount, CheckSystemRights

MAX_USERS = 1024
"""How many users' results are kept."""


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

    def is_known_kept(self, credentials: EncodedCredentials) -> bool:
        """Return whether the order is known to be kept. The first call for a user asks the server."""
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
        except (RetryLater, trio.TooSlowError):
            # The next append that has to wait asks again.
            self._is_kept.pop(credentials, None)
        except TrioExtremeError:
            pass
        else:
            self.note(credentials, is_kept=is_kept)
            if is_kept:
                self._on_kept()
