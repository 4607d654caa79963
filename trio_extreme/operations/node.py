"""Requests about the node itself: ping and scavenging; and `Raw` for any request message of the TCP protocol."""

from google.protobuf.message import Message

from trio_extreme.errors import AccessDenied, InvalidArgument, refuse
from trio_extreme.model.metadata import refuse_harmful_stream
from trio_extreme.model.values import ScavengeResult
from trio_extreme.operations.base import Operation, access_denied
from trio_extreme.operations.resending import Resend
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, READS, Command, command_name


class Ping(Operation[None]):
    """A request that proves the node is alive. Servers check its credentials, if it has any."""

    is_harmless = True


class Scavenge(Operation[ScavengeResult]):
    """Start a scavenge, which frees the disk space of deleted events, on the node that gets the request."""

    resend = Resend.NEVER
    if_ignored = ": servers from 22.10 do not answer users who may not scavenge"

    def __init__(self, *, prompt: bool = False) -> None:
        # Servers up to 4.1 answer when the scavenge has finished.
        self.prompt = prompt

    def denied(self) -> AccessDenied:
        return access_denied("scavenge; members of $admins and $ops may")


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


class Raw(Operation["Message"]):
    """Any request message. The value is the reply message, whatever its result says."""

    def __init__(self, message: Message, command: int | None) -> None:
        self.command = _command_of(message) if command is None else command
        if not isinstance(self.command, int):
            refuse("command", "one of trio_extreme.messages.Command", command)
        self.is_harmless = self.command in READS
        if not self.is_harmless and self.command not in _WRITES:
            name = command_name(self.command)
            raise InvalidArgument(f"command: {name} is not for execute(); the library sends it itself")
        if not isinstance(message, MESSAGES[self.command]):
            wanted = MESSAGES[self.command].DESCRIPTOR.name
            msg = f"message: {command_name(self.command)} carries a {wanted}, not {type(message).__name__}"
            raise InvalidArgument(msg)
        #: The command of the reply.
        self.answer = Command[f"{command_name(self.command)}_COMPLETED"]
        self.resend = Resend.AGAIN if self.is_harmless else Resend.NEVER
        self.prompt = self.command != Command.SCAVENGE_DATABASE
        self.ignored_after = 2.0 if self.command in _GROUPS else None
        stream = getattr(message, "event_stream_id", "")
        refuse_harmful_stream(stream)
        if self.command in (Command.WRITE_EVENTS, Command.DELETE_STREAM):
            self.changed_stream = stream.removeprefix("$$")
        self.message = type(message)()
        self.message.CopyFrom(message)
        schema.fill_required(self.message)


def _command_of(message: Message) -> int:
    commands = [command for command, known in MESSAGES.items() if isinstance(message, known)]
    if len(commands) == 1:
        return commands[0]
    if commands:
        names = " or ".join(command_name(command) for command in commands)
        msg = f"command: {type(message).__name__} belongs to several commands; add command=Command.{names}"
        raise InvalidArgument(msg)
    raise InvalidArgument(f"message must be a request from trio_extreme.messages, not {type(message).__name__}")
