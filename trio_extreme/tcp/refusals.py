"""The answers that any request can get instead of its own."""

import re
from typing import NoReturn

from trio_extreme.errors import BadRequest, NotMaster, ProtocolError
from trio_extreme.operations.base import FILTERS, Feature, not_authenticated, not_master, not_ready, read_endpoint
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, command_name, decode_text, parse

_Reason = schema.NotHandled.NotHandledReason
_FILTERED = (
    Command.FILTERED_READ_ALL_EVENTS_FORWARD,
    Command.FILTERED_READ_ALL_EVENTS_BACKWARD,
    Command.FILTERED_SUBSCRIBE_TO_STREAM,
)

_UNKNOWN = re.compile(r"Could not unwrap network package for command ([0-9]{1,3})\.")


def raise_refusal(asked: int, command: int, payload: bytes) -> NoReturn:
    """Raise the error for an answer to the command `asked` that is not its usual one, or `RetryLater`."""
    if command == Command.NOT_HANDLED:
        _raise_not_handled(parse(schema.NotHandled, payload))
    if command == Command.NOT_AUTHENTICATED:
        raise not_authenticated()
    if command == Command.BAD_REQUEST:
        if is_unknown(asked, payload):
            name = f"the command {command_name(asked)}"
            raise (FILTERS if asked in _FILTERED else Feature(name, "3.9.4")).missing()
        raise BadRequest(decode_text(payload))
    raise ProtocolError(f"{command_name(command)} came as the answer to {command_name(asked)}")


def _raise_not_handled(answer: schema.NotHandled) -> NoReturn:
    if answer.reason == _Reason.NotMaster:
        leader = parse(schema.NotHandled.MasterInfo, answer.additional_info)
        plain = read_endpoint(leader.external_tcp_address, leader.external_tcp_port)
        secure = read_endpoint(leader.external_secure_tcp_address, leader.external_secure_tcp_port)
        raise not_master(plain, secure)
    if answer.reason == _Reason.IsReadOnly:
        raise NotMaster("this node is a read-only replica; connect to another to write", None)
    raise not_ready(is_busy=answer.reason == _Reason.TooBusy)


def is_unknown(command: int, payload: bytes) -> bool:
    """True if a BadRequest says that the server does not know this command.

    Only then does its text have the command's number. If the server knows the command and dislikes the content, the
    text has the name.
    """
    match = _UNKNOWN.match(decode_text(payload))
    return match is not None and int(match[1]) == command


def unknown_result(message: str, result: int) -> ProtocolError:
    """The error for a result code that no server sends."""
    return ProtocolError(f"{message} with result {result}, which no server sends")
