"""Runs the calls of an `Admin`: within their time, and at a node that works.

Rule: a call moves to another node only if it has changed nothing. A node that hangs would leave a change in doubt, so
in a cluster each node first has to say that it is ready.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import trio

from trio_extreme.admin.call import Call, probe_timeout
from trio_extreme.admin.nodes import Node, Nodes
from trio_extreme.admin.operation import Operation
from trio_extreme.admin.routes import Routes
from trio_extreme.engine.renewal import Renewal
from trio_extreme.errors import (
    AccessDenied,
    CertificateRefused,
    ConnectFailed,
    ConnectionClosed,
    ConnectionLost,
    NotAuthenticated,
    NotMaster,
    NotReady,
    OperationTimedOut,
    ProtocolError,
    ReadOnly,
    TrioExtremeError,
)
from trio_extreme.model.settings import Settings, spelling_of
from trio_extreme.model.values import Credentials
from trio_extreme.net.transport import Connect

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
        self._routes = Routes()
        self._renewal = Renewal(settings)
        self._calls: set[trio.CancelScope] = set()
        self._is_closed = False

    @property
    def address(self) -> str:
        """The address for messages."""
        return self._settings.address if self._nodes.are_several else self._nodes.preferred.address

    def close(self) -> None:
        """Let all calls, now and later, raise `ConnectionClosed`."""
        self._is_closed = True
        for scope in self._calls:
            scope.cancel()

    def check(self, operation: Operation[Any]) -> None:
        """Raise the error for an operation that must not be sent."""
        if self._is_closed:
            raise ConnectionClosed(_ENDED)
        if operation.request.changes and self._settings.read_only:
            raise ReadOnly(f"{operation.request.action}: the settings say read_only=True")

    async def send(self, operation: Operation[T], credentials: Credentials | None) -> T:
        """Run one call, which fails after `operation_timeout` or when the block of `open_admin` ends."""
        settings, renewal = self._settings, self._renewal
        self.check(operation)
        call = Call(operation.request.action, self._connect)
        with trio.move_on_after(settings.operation_timeout) as scope:
            self._calls.add(scope)
            try:
                user = credentials or await renewal.prepare()
                try:
                    return await self._ask_as(user, call, operation)
                except (AccessDenied, NotAuthenticated) as refusal:
                    if credentials or not (user and renewal.may_help(user, refusal) and await renewal.replace(user)):  # noqa: ASYNC120 - a cancellation makes the error moot
                        raise
                return await self._ask_as(renewal.credentials, call, operation)
            finally:
                self._calls.remove(scope)
        option = spelling_of(settings).name("operation_timeout")
        msg = f"no answer from {call.address or self.address} within {settings.operation_timeout:g} s ({option})"
        raise call.failure(ConnectionClosed(_ENDED) if self._is_closed else OperationTimedOut(msg)) from None

    async def _ask_as(self, user: Credentials | None, call: Call, operation: Operation[T]) -> T:
        call.log_in(user)
        if self._nodes.are_several:
            return await self._ask_cluster(call, operation)
        return await self._routes.run(call, self._nodes.preferred, operation)

    async def _ask_cluster(self, call: Call, operation: Operation[T]) -> T:
        request = operation.request
        # A proxy may also answer "not ready" after it has passed a change on.
        not_done = _NOT_DONE if request.changes else (*_NOT_DONE, NotReady)
        search = _Search(self._nodes, partial(self._routes.is_ready, call))
        while node := await search.next():
            self._nodes.preferred = node
            try:
                return await self._routes.run(call, node, operation)
            except not_done as error:
                search.errors.append(error)
        for failure in search.errors:
            if not isinstance(failure, ConnectFailed):
                raise failure
        reasons = "; ".join(str(failure).removeprefix(f"{request.action}: ") for failure in search.errors)
        msg = f"{request.action}: no node of {self.address} can be reached: {reasons}"
        raise ConnectFailed(msg, search.errors) from search.errors[0]


class _Search:
    """The nodes of a cluster for one call: first those that say they are ready, then the others."""

    def __init__(self, nodes: Nodes, ask: Callable[[Node], Awaitable[bool]]) -> None:
        self._nodes = nodes
        self._ask = ask
        self._unasked = nodes.known()
        self._has_resolved = False
        self._has_answered = False
        self._unready: list[Node] = []
        self._silent: list[Node] = []
        #: Why each node was given up.
        self.errors: list[TrioExtremeError] = []

    async def next(self) -> Node | None:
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

    async def _is_ready(self, node: Node) -> bool:
        try:
            with trio.fail_after(probe_timeout(node.web)):
                is_ready = await self._ask(node)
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
