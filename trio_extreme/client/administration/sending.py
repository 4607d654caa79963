"""Runs the calls of an `Admin`: within their time, and at a node that works.

Rule: a call moves to another node only if it has changed nothing. A node that hangs would leave a change in doubt, so
in a cluster each node first has to say that it is ready.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from trio_extreme.client.administration.nodes import Nodes
from trio_extreme.client.administration.web import WebCall
from trio_extreme.errors import (
    CertificateRefused,
    ConnectFailed,
    ConnectionClosed,
    ConnectionLost,
    NotMaster,
    NotReady,
    OperationTimedOut,
    ProtocolError,
    ReadOnly,
    TrioExtremeError,
)
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import Credentials
from trio_extreme.net.transport import Connect
from trio_extreme.operations import admin

T = TypeVar("T")

_ENDED = "the block of open_admin() has ended"
_NOT_DONE = (ConnectFailed, CertificateRefused, ConnectionLost, NotMaster)
"""The errors of one node that prove that nothing was changed. If a change is in doubt, it is `OutcomeUnknown`."""


class Sender:
    """All calls of one `Admin`."""

    def __init__(self, settings: Settings, connect: Connect) -> None:
        self._settings = settings
        self._connect = connect
        self._nodes = Nodes(settings)
        self._calls: set[trio.CancelScope] = set()
        self._is_closed = False

    @property
    def address(self) -> str:
        """The address for messages."""
        return (self._settings if self._nodes.are_several else self._nodes.preferred).address

    def close(self) -> None:
        """Let all calls, now and later, raise `ConnectionClosed`."""
        self._is_closed = True
        for scope in self._calls:
            scope.cancel()

    async def send(
        self, request: admin.AdminRequest, credentials: Credentials | None, steps: Callable[[WebCall], Awaitable[T]]
    ) -> T:
        """Run one call, which fails after `operation_timeout` or when the block of `open_admin` ends."""
        settings = self._settings
        if self._is_closed:
            raise ConnectionClosed(_ENDED)
        if request.changes and settings.read_only:
            raise ReadOnly(f"{request.action}: the settings say read_only=True")
        call = WebCall(self._nodes.preferred, self._connect, request, credentials or settings.credentials)
        with trio.move_on_after(settings.operation_timeout) as scope:
            self._calls.add(scope)
            try:
                return await (self._ask_cluster(request, call, steps) if self._nodes.are_several else steps(call))
            finally:
                self._calls.remove(scope)
        msg = f"no answer from {call.node.address} within {settings.operation_timeout:g} s (operation_timeout)"
        raise call.failure(ConnectionClosed(_ENDED) if self._is_closed else OperationTimedOut(msg)) from None

    async def _ask_cluster(
        self, request: admin.AdminRequest, call: WebCall, steps: Callable[[WebCall], Awaitable[T]]
    ) -> T:
        # A proxy may also answer "not ready" after it has passed a change on.
        not_done = _NOT_DONE if request.changes else (*_NOT_DONE, NotReady)
        search = _Search(self._nodes, call)
        while node := await search.next():
            call.node = node
            try:
                result = await steps(call)
            except not_done as error:
                search.errors.append(error)
            else:
                self._nodes.preferred = node
                return result
        for failure in search.errors:
            if not isinstance(failure, ConnectFailed):
                raise failure
        reasons = "; ".join(str(failure).removeprefix(f"{request.action}: ") for failure in search.errors)
        msg = f"{request.action}: no node of {self.address} can be reached: {reasons}"
        raise ConnectFailed(msg, search.errors) from search.errors[0]


class _Search:
    """The nodes of a cluster for one call: first those that say they are ready, then the others."""

    def __init__(self, nodes: Nodes, call: WebCall) -> None:
        self._nodes = nodes
        self._call = call
        self._unasked = nodes.known()
        self._has_resolved = False
        self._has_answered = False
        self._unready: list[Settings] = []
        self._silent: list[Settings] = []
        #: Why each node was given up.
        self.errors: list[TrioExtremeError] = []

    async def next(self) -> Settings | None:
        """Return the next node to send the call to, or None if there is none left."""
        while self._unasked:
            node = self._unasked.pop(0)
            if await self._is_ready(node):
                return node
        if not self._has_resolved:
            self._has_resolved = True
            self._unasked = await self._nodes.resolve()
            return await self.next()
        if self._unready:
            return self._unready.pop(0)
        # If no node has answered in time, the network may just be slow.
        return self._silent.pop(0) if self._silent and not self._has_answered else None

    async def _is_ready(self, node: Settings) -> bool:
        self._call.node = node
        try:
            # Connecting has its own limit, which should be the one to expire.
            with trio.fail_after(node.connect_timeout + node.gossip_timeout):
                info = await self._call.exchange("GET", "/info")
            is_ready = admin.is_ready(info.status, info.body)
        except trio.TooSlowError:
            self._silent.append(node)
            return False
        except (*_NOT_DONE, ProtocolError) as error:
            self.errors.append(error)
            return False
        self._has_answered = True
        if not is_ready:
            self._unready.append(node)
        return is_ready
