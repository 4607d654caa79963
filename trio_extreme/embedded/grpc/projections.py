"""The service Projections, for the standard ones: the embedded node runs no others."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.projections.projections import Projections
from trio_extreme.embedded.projections.state import ProjectionState
from trio_extreme.embedded.requests.acl import ADMINS, EVERYONE, OPERATORS
from trio_extreme.embedded.web.projection_pages import figures_of
from trio_extreme.grpc.calls import CallFailed, Status


class ProjectionService:
    """The methods of the service, without those that need a program of the user's."""

    def __init__(self, projections: Projections) -> None:
        self._projections = projections
        self.handlers: Handlers = {
            "Projections/Statistics": self.send_statistics,
            "Projections/Enable": partial(self._command, projections.enable),
            "Projections/Disable": partial(self._command, projections.disable),
            "Projections/Reset": partial(self._command, projections.reset),
            "Projections/State": partial(self._send_state, "State"),
            "Projections/Result": partial(self._send_state, "Result"),
            "Projections/RestartSubsystem": self.restart,
        }

    async def send_statistics(self, core: Core, call: Call) -> None:
        """Send the figures of one projection, or of all of a kind. The standard ones are all continuous."""
        options = (await call.receive_only(EVERYONE)).options
        mode = options.WhichOneof("mode")
        if mode == "name":
            states = [self._find(core, options.name, "Statistics")]
        else:
            states = [] if mode in ("transient", "one_time") else [*self._projections.states]
        known = call.method.response.Details.DESCRIPTOR.fields_by_name
        for state in states:
            figures = figures_of(self._projections, core.store, state)
            await call.send(details={name: value for name, value in figures.items() if name in known})

    async def restart(self, _core: Core, call: Call) -> None:
        """Restart all projections from their checkpoints."""
        await call.receive_only(ADMINS, OPERATORS)
        self._projections.restart()
        await call.send()

    async def _command(self, act: Callable[[ProjectionState], None], core: Core, call: Call) -> None:
        options = (await call.receive_only(ADMINS, OPERATORS)).options
        act(self._find(core, options.name, "Updated"))
        await core.committer.wait_durable()
        await call.send()

    async def _send_state(self, method: str, core: Core, call: Call) -> None:
        """Send the state of a projection: the standard ones have none."""
        options = (await call.receive_only(EVERYONE)).options
        self._find(core, options.name, f"Projection{method}")
        response = call.method.response()
        getattr(response, method.lower()).struct_value.SetInParent()
        await call.send_encoded([response.SerializeToString()])

    def _find(self, core: Core, name: str, expected: str) -> ProjectionState:
        state = self._projections.state(name)
        if state is None:
            if core.store.version.names_missing_projections:
                raise CallFailed(Status.NOT_FOUND, f"Projection '{name}' not found")
            raise CallFailed(Status.UNKNOWN, f"Envelope callback expected {expected}, received NotFound instead")
        return state
