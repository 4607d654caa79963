"""The service Projections."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from uuid import UUID

import trio

from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.errors import handler_failed
from trio_extreme.embedded.grpc.values import encode_as_first_field
from trio_extreme.embedded.projections.own.definition import ENGINE_2, Definition, Mode
from trio_extreme.embedded.projections.projections import CommandRefused, Projections, Refusal
from trio_extreme.embedded.requests.acl import ADMINS, EVERYONE, OPERATORS
from trio_extreme.embedded.requests.clients import NeverAnswered
from trio_extreme.grpc.calls import CallFailed, Status

_MODES = {"continuous": Mode.CONTINUOUS, "one_time": Mode.ONE_TIME, "transient": Mode.TRANSIENT}


class ProjectionService:
    """The methods of the service."""

    def __init__(self, projections: Projections) -> None:
        self._projections = projections
        self.handlers: Handlers = {
            "Projections/Create": self.create,
            "Projections/Update": self.update,
            "Projections/Delete": self.delete,
            "Projections/Statistics": self.send_statistics,
            "Projections/Enable": self.enable,
            "Projections/Disable": self.disable,
            "Projections/Reset": self.reset,
            "Projections/State": partial(self._send_state, "State"),
            "Projections/Result": partial(self._send_state, "Result"),
            "Projections/RestartSubsystem": self.restart,
        }

    async def create(self, core: Core, call: Call) -> None:
        """Create a projection. The node names one-time projections."""
        options = (await call.receive_only(EVERYONE)).options
        kind, continuous = options.WhichOneof("mode"), options.continuous
        if kind is None or (continuous.track_emitted_streams and not continuous.emit_enabled):
            raise handler_failed()
        name = str(UUID(bytes=core.store.new_id(), version=4)) if kind == "one_time" else getattr(options, kind).name
        assert call.identity is not None
        emits, tracks = continuous.emit_enabled, continuous.track_emitted_streams
        is_engine_2 = core.store.version.has_new_projections and options.engine_version == ENGINE_2
        if is_engine_2 and tracks:
            raise handler_failed()
        definition = Definition(
            options.query, call.identity, _MODES[kind], emits=emits, tracks_emitted=tracks, is_engine_2=is_engine_2
        )
        with _as_status(core, name):
            await self._projections.create(name, definition)
        await _confirm(core, call)

    async def update(self, core: Core, call: Call) -> None:
        """Replace the query of a projection. As on servers, `no_emit_options` turns emitting off."""
        options = (await call.receive_only(EVERYONE)).options
        if options.WhichOneof("emit_option") is None:
            raise handler_failed()
        with _as_status(core, options.name):
            await self._projections.update(
                options.name, call.identity, options.query, emits=options.emit_enabled, handler_type="JS"
            )
        await _confirm(core, call)

    async def delete(self, core: Core, call: Call) -> None:
        """Delete a projection."""
        options = (await call.receive_only(ADMINS, OPERATORS)).options
        with _as_status(core, options.name):
            self._projections.delete(
                options.name,
                call.identity,
                emitted=options.delete_emitted_streams,
                state=options.delete_state_stream,
                checkpoint=options.delete_checkpoint_stream,
            )
        await _confirm(core, call)

    async def enable(self, core: Core, call: Call) -> None:
        """Start a projection."""
        options = (await call.receive_only(EVERYONE)).options
        with _as_status(core, options.name):
            self._projections.enable(options.name, call.identity)
        await _confirm(core, call)

    async def disable(self, core: Core, call: Call) -> None:
        """Stop a projection. Without a checkpoint, that aborts it."""
        options = (await call.receive_only(EVERYONE)).options
        with _as_status(core, options.name):
            self._projections.disable(options.name, call.identity, with_checkpoint=options.write_checkpoint)
        await _confirm(core, call)

    async def reset(self, core: Core, call: Call) -> None:
        """Let a projection start from the beginning."""
        options = (await call.receive_only(EVERYONE)).options
        with _as_status(core, options.name):
            self._projections.reset(options.name, call.identity)
        await _confirm(core, call)

    async def send_statistics(self, core: Core, call: Call) -> None:
        """Send the figures of one projection, or of all of a mode."""
        options = (await call.receive_only(EVERYONE)).options
        kind = options.WhichOneof("mode")
        names = (
            [options.name] if kind == "name" else self._projections.names([_MODES[kind]] if kind in _MODES else [*Mode])
        )
        with _as_status(core, options.name, "Statistics"):
            all_figures = [self._projections.figures(name) for name in names]
        await core.committer.wait_durable()
        for figures in all_figures:
            await call.send(details=figures)

    async def restart(self, _core: Core, call: Call) -> None:
        """Restart all projections from their checkpoints."""
        await call.receive_only(ADMINS, OPERATORS)
        if not self._projections.restarts.begin():
            text = "Projection Subsystem cannot be restarted as it is in the wrong state: Restarting"
            raise CallFailed(Status.FAILED_PRECONDITION, text)
        await call.send()

    async def _send_state(self, method: str, core: Core, call: Call) -> None:
        """Send the state or the result of a partition. If there is none, that is an empty object."""
        options = (await call.receive_only(EVERYONE)).options
        try:
            with _as_status(core, options.name, f"Projection{method}"):
                state, result = self._projections.read(options.name, options.partition)
            value = _as_json(state if method == "State" else result)
        except NeverAnswered:
            await trio.sleep_forever()
        else:
            response = encode_as_first_field(value)
            await core.committer.wait_durable()
            await call.send_encoded([response])


def _as_json(value: object) -> Any:
    """Return what servers make of a state. They take a text for JSON, and never answer if it is none."""
    if not isinstance(value, str):
        return {} if value is None else value
    try:
        return json.loads(value or "{}")
    except ValueError:
        raise NeverAnswered from None


async def _confirm(core: Core, call: Call) -> None:
    await core.committer.wait_durable()
    await call.send()


@contextmanager
def _as_status(core: Core, name: str, expected: str = "Updated") -> Iterator[None]:
    """Turn a refusal into the status that servers send. Most have none of their own."""
    try:
        yield
    except CommandRefused as error:
        if error.refusal is Refusal.NO_ENGINE:
            raise CallFailed(Status.FAILED_PRECONDITION, str(error)) from None
        if error.refusal is Refusal.NOT_FOUND and core.store.version.names_missing_projections:
            raise CallFailed(Status.NOT_FOUND, f"Projection '{name}' not found") from None
        text = f"Envelope callback expected {expected}, received {error.refusal} instead"
        raise CallFailed(Status.UNKNOWN, text) from None
