"""Ping, identification, scavenging and raw requests as TCP messages."""

from google.protobuf.message import Message

from trio_extreme.model.values import ScavengeResult, ScavengeStatus
from trio_extreme.operations.base import Operation, server_error
from trio_extreme.operations.node import Ping, Raw, Scavenge
from trio_extreme.tcp.reading import UNFILTERED_ANSWERS
from trio_extreme.tcp.refusals import raise_refusal, unknown_result
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, decode_payload

PROTOCOL_VERSION = 1
"""64-bit event numbers. Servers accept 2 and more, and then cannot answer (docs/internals/protocol.md, 1.3)."""

_Finished = schema.ScavengeDatabaseCompleted.ScavengeResult
_Started = schema.ScavengeDatabaseResponse.ScavengeResult


class Identify(Operation[bool]):
    """Tell the server our name, and that we support 64-bit event numbers. False if the server does not."""

    def __init__(self, name: str) -> None:
        self.name = name


def encode_identify(identify: Identify) -> tuple[int, bytes]:
    message = schema.IdentifyClient(version=PROTOCOL_VERSION, connection_name=identify.name)
    return Command.IDENTIFY_CLIENT, message.SerializeToString()


def refuse_identify(_: Identify, asked: int, command: int, payload: bytes) -> bool:
    """Return False for a BadRequest, which is how servers before 3.9.4 answer a command that they do not know."""
    if command != Command.BAD_REQUEST:
        raise_refusal(asked, command, payload)
    return False


def encode_ping(_: Ping) -> tuple[int, bytes]:
    """Send one byte: before an empty payload, servers up to 5.0 refuse an empty password.

    See docs/internals/protocol.md, 1.2.
    """
    return Command.PING, b"\0"


def encode_scavenge(_: Scavenge) -> tuple[int, bytes]:
    return Command.SCAVENGE_DATABASE, b""


def read_scavenge(scavenge: Scavenge, payload: bytes) -> ScavengeResult:
    """Return the result: servers up to 4.1 send it at the end of the scavenge, those from 5.0 at its start."""
    done = decode_payload(Command.SCAVENGE_DATABASE_COMPLETED, payload)
    if isinstance(done, schema.ScavengeDatabaseResponse):
        if done.result == _Started.Unauthorized:
            raise scavenge.denied()
        if done.result in (_Started.InProgress, _Started.Started):
            status = ScavengeStatus.STARTED if done.result == _Started.Started else ScavengeStatus.IN_PROGRESS
            return ScavengeResult(status, scavenge_id=done.scavengeId or None)
    else:
        assert isinstance(done, schema.ScavengeDatabaseCompleted)
        # These servers have no result for a missing right.
        if done.result == _Finished.Failed and done.error.lower().startswith("access denied"):
            raise scavenge.denied()
        if done.result == _Finished.Failed:
            raise server_error(done.error)
        if done.result == _Finished.InProgress:
            return ScavengeResult(ScavengeStatus.IN_PROGRESS)
        if done.result == _Finished.Success:
            seconds = done.total_time_ms / 1000
            saved = done.total_space_saved
            return ScavengeResult(ScavengeStatus.FINISHED, seconds=seconds, space_saved=saved)
    raise unknown_result("a scavenge was answered", done.result)


def encode_raw(raw: Raw) -> tuple[int, bytes]:
    return raw.command, raw.message.SerializeToString()


def read_raw(raw: Raw, payload: bytes) -> Message:
    return decode_payload(raw.answer, payload)


def refuse_raw(_: Raw, asked: int, command: int, payload: bytes) -> Message:
    if command != UNFILTERED_ANSWERS.get(asked):
        raise_refusal(asked, command, payload)
    return decode_payload(command, payload)
