"""The service Projections, for the standard ones: the embedded node runs no others."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from trio_extreme.embedded.grpc.calls import Call, CallFailed, Methods, Status
from trio_extreme.embedded.grpc.core import Core
from trio_extreme.embedded.projections.projections import Projections as Running
from trio_extreme.embedded.projections.state import ProjectionState
from trio_extreme.embedded.requests.acl import ADMINS, EVERYONE, OPERATORS
from trio_extreme.embedded.web.projection_pages import figures_of
from trio_extreme.grpc.messages import projections as messages, shared


class Projections:
    """The methods of the service, without those that need a program of the user's."""

    def __init__(self, core: Core, running: Running) -> None:
        self._core = core
        self._running = running
        self.methods: Methods = {
            "Statistics": self.send_statistics,
            "Enable": partial(self._command, "Enable", running.enable),
            "Disable": partial(self._command, "Disable", running.disable),
            "Reset": partial(self._command, "Reset", running.reset),
            "State": partial(self._send_state, "State"),
            "Result": partial(self._send_state, "Result"),
            "RestartSubsystem": self.restart,
        }

    async def send_statistics(self, call: Call) -> None:
        """Send the figures of one projection, or of all of a kind. The standard ones are all continuous."""
        options = (await call.receive_only(messages.StatisticsReq)).options
        self._core.require_role(call, EVERYONE)
        mode = options.WhichOneof("mode")
        if mode == "name":
            states = [self._find(options.name, "Statistics")]
        else:
            states = [] if mode in ("transient", "one_time") else [*self._running.states]
        known = messages.StatisticsResp.Details.DESCRIPTOR.fields_by_name
        for state in states:
            figures = figures_of(self._running, self._core.store, state)
            details = {name: value for name, value in figures.items() if name in known}
            await call.send(messages.StatisticsResp(details=messages.StatisticsResp.Details(**details)))

    async def restart(self, call: Call) -> None:
        """Restart all projections from their checkpoints."""
        await call.receive_only(shared.Empty)
        self._core.require_role(call, ADMINS, OPERATORS)
        self._running.restart()
        await call.send(shared.Empty())

    async def _command(self, method: str, act: Callable[[ProjectionState], None], call: Call) -> None:
        options = (await call.receive_only(getattr(messages, f"{method}Req"))).options
        self._core.require_role(call, ADMINS, OPERATORS)
        act(self._find(options.name, "Updated"))
        await self._core.durable()
        await call.send(getattr(messages, f"{method}Resp")())

    async def _send_state(self, method: str, call: Call) -> None:
        """Send the state of a projection: the standard ones have none."""
        options = (await call.receive_only(getattr(messages, f"{method}Req"))).options
        self._core.require_role(call, EVERYONE)
        self._find(options.name, f"Projection{method}")
        response = getattr(messages, f"{method}Resp")()
        getattr(response, method.lower()).struct_value.SetInParent()
        await call.send(response)

    def _find(self, name: str, expected: str) -> ProjectionState:
        state = self._running.state(name)
        if state is None:
            if self._core.store.version.names_missing_projections:
                raise CallFailed(Status.NOT_FOUND, f"Projection '{name}' not found")
            text = f"Envelope callback expected {expected}, received NotFound instead"
            raise CallFailed(Status.UNKNOWN, text)
        return state
