"""Limits the bytes of all pages that are requested on one connection and have not arrived.

Servers from 4.1 on close a connection on which 10 MiB wait to be sent (docs/internals/protocol.md, pitfall 19). The
size of a page is known only when it arrives, so the budget counts estimates, and uses half of that limit.

Rule 1: a page counts until its answer arrives, whether its reader has gone or is busy.
Rule 2: small pages have their own share, so that they never queue behind large ones.
Rule 3: all other answers queue behind the pages. So large pages get no more than the link carries in two seconds.
"""

# ruff: noqa: FURB136 - `min`, `max` and `pop` would be calls for each page

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from math import inf
from typing import Any, NamedTuple

import trio

from trio_extreme.engine.page_sizes import FIRST_PAGE, PAGE_BYTES
from trio_extreme.engine.pending import SENT, PendingRequest
from trio_extreme.operations.filtering import CheckFilterSupport
from trio_extreme.operations.reading import ReadPage

_KIB, _MIB = 2**10, 2**20

_SMALL_PAGE = 64 * _KIB

_HEARTBEAT_INTERVAL = 1.0
"""By default, servers close a connection after three seconds without a byte from its client."""

_FIRST_GUESS, _LEAST_GUESS = 32 * _KIB, _KIB
"""Bytes of an event whose reader has seen none: before any answer, and at least."""

_ROUND, _LEAST_SHARE = 8 * _MIB, 32 * _KIB
"""Large pages that queue are made smaller, so that one page for each has about `_ROUND` bytes and none is overdue."""

_SMALL_BUDGET, _LARGE_BUDGET, _LARGE_SECONDS = 2 * _MIB, 3 * _MIB, 2.0


class _Share:
    """A part of the budget, with the pages that wait for it in order."""

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self.used = 0
        self.waiting: OrderedDict[bytes, PendingRequest[Any]] = OrderedDict()

    def has_room(self, size: int) -> bool:
        return not self.used or self.used + size <= self.limit


class _Charge(NamedTuple):
    share: _Share
    size: int
    #: The number of events, if their size was guessed for a small page; else 0.
    guessed: int
    sent_at: float
    #: The bytes of all pages that had arrived by then.
    arrived: int


class PageBudget:
    """The budget of one session.

    `send` sends a page that has waited, with at most this many events. `probe` asks the server for a sign of life, and
    returns the id of the answer.
    """

    def __init__(self, send: Callable[[PendingRequest[Any], int], None], probe: Callable[[], bytes]) -> None:
        self._send, self._probe = send, probe
        self._small, self._large = _Share(_SMALL_BUDGET), _Share(PAGE_BYTES)
        self._arrived = 0
        #: When the server should next hear from us, if pages are still arriving then.
        self.heartbeat_due = inf
        self._guess: float = _FIRST_GUESS
        self._charges: dict[bytes, _Charge] = {}
        # Pages whose readers have gone. A server may never answer, so they also end with the answer to a later probe.
        self._abandoned: set[bytes] = set()
        self._probed: tuple[bytes, list[bytes]] | None = None

    def admit(self, request: PendingRequest[Any]) -> bool:
        """Return True if a page may be sent at once. Otherwise `send` gets it later."""
        page: Any = request.operation
        if page.__class__ is CheckFilterSupport:
            # It asks for no events.
            return True
        size = self._estimate(page)
        is_small = size <= _SMALL_PAGE if page.event_size else page.count <= FIRST_PAGE
        share = self._small if is_small else self._large
        if not share.waiting and share.has_room(size):
            self._charge(share, request, size)
            return True
        share.waiting[request.correlation] = request
        self._probe_abandoned()
        return False

    def note_answer(self, correlation: bytes, size: int) -> None:
        """Take the arrival of a frame of this size, which may be a page or the answer to a probe."""
        if self._probed is not None and correlation == self._probed[0]:
            pages, self._probed = self._probed[1], None
            for each in pages:
                self._release(each)
            self._probe_abandoned()
        elif correlation in self._charges:
            charge = self._charges[correlation]
            self._arrived += size
            seconds = trio.current_time() - charge.sent_at + 0.001
            carried = _LARGE_SECONDS * (self._arrived - charge.arrived) / seconds
            self._large.limit = _LARGE_BUDGET if carried > _LARGE_BUDGET else carried
            if charge.guessed:
                # It rises at once and falls slowly, because only a guess that is too low does harm.
                found = size / charge.guessed
                self._guess = max(_LEAST_GUESS, found, (self._guess + found) / 2)
            self._release(correlation)

    def send_heartbeat(self) -> None:
        """Show the server that we are there. Its own heartbeat waits behind the pages, and it would not wait for us."""
        self.heartbeat_due = trio.current_time() + _HEARTBEAT_INTERVAL if self._charges else inf
        if self._charges:
            self._probe()

    def forget(self, request: PendingRequest[Any]) -> None:
        """Take a page that is given up, before its state changes."""
        correlation = request.correlation
        for share in self._small, self._large:
            if share.waiting.pop(correlation, None):
                self._admit_waiting(share)
        if request.state is not SENT:
            self._release(correlation)
        elif correlation in self._charges:
            self._abandoned.add(correlation)
            self._probe_abandoned()

    def _estimate(self, page: ReadPage[Any]) -> int:
        event = page.event_size or self._guess
        size, most = page.count * event, event if event > PAGE_BYTES else PAGE_BYTES
        return int(size if size < most else most)

    def _charge(self, share: _Share, request: PendingRequest[Any], size: int) -> None:
        page: Any = request.operation
        share.used += size
        guessed = page.count if share is self._small and not page.event_size else 0
        now = trio.current_time()
        self._charges[request.correlation] = _Charge(share, size, guessed, now, self._arrived)
        self.heartbeat_due = now + _HEARTBEAT_INTERVAL

    def _release(self, correlation: bytes) -> None:
        if self._abandoned:
            self._abandoned.discard(correlation)
        if correlation in self._charges:
            charge = self._charges[correlation]
            del self._charges[correlation]
            charge.share.used -= charge.size
            if charge.share.waiting:
                self._admit_waiting(charge.share)

    def _admit_waiting(self, share: _Share) -> None:
        while share.waiting:
            request = next(iter(share.waiting.values()))
            page: Any = request.operation
            count, size = page.count, self._estimate(page)
            if share is self._large and size > (fair := max(_LEAST_SHARE, _ROUND // len(share.waiting))):
                count = max(1, count * fair // size)
                size = size * count // page.count
            if not share.has_room(size):
                return
            del share.waiting[request.correlation]
            self._charge(share, request, size)
            self._send(request, count)

    def _probe_abandoned(self) -> None:
        if self._abandoned and self._probed is None and (self._small.waiting or self._large.waiting):
            self._probed = self._probe(), list(self._abandoned)
