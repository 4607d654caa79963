"""Requests about the node itself: ping, identification, scavenging; and `Raw` for any other request message."""

from __future__ import annotations

from google.protobuf.message import Message

from trio_extreme.errors import InvalidArgument, refuse
from trio_extreme.model.values import ScavengeResult, ScavengeStatus
from trio_extreme.operations.base import Operation, access_denied, server_error, unknown_result
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.validation import refuse_harmful_stream
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, READS, Command, command_name, decode_payload

PROTOCOL_VERSION = 1
"""64-bit event numbers. Servers accept 2 and more, and then cannot answer (docs/protocol.md, 1.3)."""


class Ping(Operation[None]):
    """A request that proves the node is alive. Servers check its credentials, if it has any."""

    command = Command.PING
    answer = Command.PONG

    def payload(self) -> bytes:
        """Return one byte: before an empty payload, servers up to 5.0 refuse an empty password (protocol.md, 1.2)."""
        return b"\0"

    def read(self, payload: bytes) -> None:
        """Accept any payload."""


class Identify(Operation[bool]):
    """Tell the server our name, and that we support 64-bit event numbers. False if the server does not."""

    command = Command.IDENTIFY_CLIENT
    answer = Command.CLIENT_IDENTIFIED

    def __init__(self, name: str) -> None:
        self.request = schema.IdentifyClient(version=PROTOCOL_VERSION, connection_name=name)

    def read(self, payload: bytes) -> bool:  # noqa: ARG002 - it is empty
        return True

    def refused(self, command: int, payload: bytes) -> bool:
        """Return False for a BadRequest, which is how servers before 3.9.4 answer a command that they do not know."""
        if command == Command.BAD_REQUEST:
            return False
        return super().refused(command, payload)


_SCAVENGE = "scavenge; members of $admins and $ops may"
_Finished = schema.ScavengeDatabaseCompleted.ScavengeResult
_Started = schema.ScavengeDatabaseResponse.ScavengeResult


class Scavenge(Operation[ScavengeResult]):
    """Start a scavenge, which frees the disk space of deleted events, on the node that gets the request."""

    command = Command.SCAVENGE_DATABASE
    answer = Command.SCAVENGE_DATABASE_COMPLETED
    request = schema.ScavengeDatabase()
    resend = Resend.NEVER
    if_ignored = ": servers from 22.10 do not answer users who may not scavenge, and those from 23.10 answer nobody"

    def __init__(self, *, prompt: bool = False) -> None:
        # Servers up to 4.1 answer when the scavenge has finished.
        self.prompt = prompt

    def read(self, payload: bytes) -> ScavengeResult:
        """Return the result: servers up to 4.1 send it at the end of the scavenge, those from 5.0 at its start."""
        done = decode_payload(self.answer, payload)
        if isinstance(done, schema.ScavengeDatabaseResponse):
            if done.result == _Started.Unauthorized:
                raise access_denied(_SCAVENGE)
            if done.result in (_Started.InProgress, _Started.Started):
                status = ScavengeStatus.STARTED if done.result == _Started.Started else ScavengeStatus.IN_PROGRESS
                return ScavengeResult(status, scavenge_id=done.scavengeId or None)
        else:
            assert isinstance(done, schema.ScavengeDatabaseCompleted)
            # These servers have no result for a missing right.
            if done.result == _Finished.Failed and done.error.lower().startswith("access denied"):
                raise access_denied(_SCAVENGE)
            if done.result == _Finished.Failed:
                raise server_error(done.error)
            if done.result == _Finished.InProgress:
                return ScavengeResult(ScavengeStatus.IN_PROGRESS)
            if done.result == _Finished.Success:
                seconds, saved = done.total_time_ms / 1000, done.total_space_saved
                return ScavengeResult(ScavengeStatus.FINISHED, seconds=seconds, space_saved=saved)
        raise unknown_result("a scavenge was answered", done.result)


_GROUPS = (
    Command.CREATE_PERSISTENT_SUBSCRIPTION,
    Command.UPDATE_PERSISTENT_SUBSCRIPTION,
    Command.DELETE_PERSISTENT_SUBSCRIPTION,
)
_WRITES = (
    Command.WRITE_EVENTS,
    Command.TRANSACTION_START,
    Command.TRANSACTION_WRITE,
    Command.TRANSACTION_COMMIT,
    Command.DELETE_STREAM,
    *_GROUPS,
    Command.SCAVENGE_DATABASE,
)
_ANSWERS: dict[int, int] = {command: Command[f"{command.name}_COMPLETED"] for command in (*READS, *_WRITES)}
_REFUSALS: dict[int, int] = {
    Command.FILTERED_READ_ALL_EVENTS_FORWARD: Command.READ_ALL_EVENTS_FORWARD_COMPLETED,
    Command.FILTERED_READ_ALL_EVENTS_BACKWARD: Command.READ_ALL_EVENTS_BACKWARD_COMPLETED,
}


class Raw(Operation["Message"]):
    """Any request message. The value is the reply message, whatever its result says."""

    def __init__(self, message: Message, command: int | None) -> None:
        self.command = _command_of(message) if command is None else command
        if not isinstance(self.command, int):
            refuse("command", "one of trio_extreme.messages.Command", command)
        if self.command not in _ANSWERS:
            name = command_name(self.command)
            raise InvalidArgument(f"command: {name} is not for execute(); the library sends it itself")
        if not isinstance(message, MESSAGES[self.command]):
            wanted = MESSAGES[self.command].DESCRIPTOR.name
            msg = f"message: {command_name(self.command)} carries a {wanted}, not {type(message).__name__}"
            raise InvalidArgument(msg)
        self.answer = _ANSWERS[self.command]
        self.resend = Resend.AGAIN if self.command in READS else Resend.NEVER
        self.prompt = self.command != Command.SCAVENGE_DATABASE
        self.ignored_after = 2.0 if self.command in _GROUPS else None
        refuse_harmful_stream(getattr(message, "event_stream_id", ""))
        if self.command in (Command.WRITE_EVENTS, Command.DELETE_STREAM):
            self.changed_stream = getattr(message, "event_stream_id", "").removeprefix("$$")
        self.request = type(message)()
        self.request.CopyFrom(message)
        schema.fill_required(self.request)

    def read(self, payload: bytes) -> Message:
        return decode_payload(self.answer, payload)

    def refused(self, command: int, payload: bytes) -> Message:
        """Decode AccessDenied too, which comes in the reply of an unfiltered read (docs/protocol.md, pitfall 34)."""
        if command == _REFUSALS.get(self.command):
            return decode_payload(command, payload)
        return super().refused(command, payload)


def _command_of(message: Message) -> int:
    commands = [command for command, known in MESSAGES.items() if isinstance(message, known)]
    if len(commands) == 1:
        return commands[0]
    if commands:
        names = " or ".join(command_name(command) for command in commands)
        msg = f"command: {type(message).__name__} belongs to several commands; add command=Command.{names}"
        raise InvalidArgument(msg)
    raise InvalidArgument(f"message must be a request from trio_extreme.messages, not {type(message).__name__}")
