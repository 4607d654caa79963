"""Turns each error into a sentence, an exit code and a suggestion."""

from __future__ import annotations

import re
from collections.abc import Iterable

from trio_extreme.cli.shared.output import quote
from trio_extreme.cli.shared.target import Target
from trio_extreme.errors import (
    AccessDenied,
    CertificateRefused,
    ConnectFailed,
    ConnectionLost,
    EventNotFound,
    FrameTooLarge,
    GroupExists,
    GroupNotFound,
    InvalidArgument,
    MetadataUnreadable,
    NotAuthenticated,
    NotMaster,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    ProjectionNotFound,
    ProjectionsNotRunning,
    ProtocolError,
    ReadOnly,
    StreamDeleted,
    StreamNotFound,
    SubscriptionDropped,
    TooManyConsumers,
    TrioExtremeError,
    Unsupported,
    UserExists,
    UserNotFound,
    WrongExpectedVersion,
)

FAILED = 1
USAGE = 2
NO_CONNECTION = 3
NOT_ALLOWED = 4
WRONG_VERSION = 5

# No class here is a subclass of another.
_HINTS: dict[type[TrioExtremeError], str] = {
    ConnectFailed: "trio-extreme doctor{flag}, which finds out why; or trio-extreme serve, which starts a node here",
    CertificateRefused: "the same command with ?tls_ca_file= or ?tls_server_name= in --url",
    ConnectionLost: "the same command again when the server is back",
    NotAuthenticated: "the same command with the right password in TRIO_EXTREME_PASSWORD, or another user in --url",
    AccessDenied: "the same command with --url {admin}, or as another user who has this right",
    WrongExpectedVersion: "trio-extreme read {stream} --backwards --count 1{flag}, which shows the last event",
    StreamNotFound: "trio-extreme watch {stream}{flag}, which waits for the first event",
    StreamDeleted: "another name: this one can never be used again",
    SubscriptionDropped: "trio-extreme read {stream}{flag}, which shows what you missed; then watch again",
    EventNotFound: "trio-extreme read {stream} --backwards --count 1{flag}, which shows the last event",
    OutcomeUnknown: "trio-extreme read {stream} --backwards --count 10{flag}, to see whether it was done",
    OperationTimedOut: "the same command again when the server is less busy",
    NotReady: "the same command again in a few seconds",
    NotMaster: "the same command with the master's address in --url",
    GroupNotFound: "trio-extreme group create {stream} {group}{flag}, which creates it",
    GroupExists: "trio-extreme group ensure {stream} {group}{flag}, which accepts it as it is; --update changes it",
    TooManyConsumers: "the same command again when another consumer has left",
    UserNotFound: "trio-extreme user list{flag}, which shows all users",
    UserExists: "trio-extreme user reset-password {login}{flag}, which sets a new password for that user",
    ProjectionNotFound: "trio-extreme projection list{flag}, which shows all projections",
    ProjectionsNotRunning: "trio-extreme serve --projections, which starts a node with projections; or another server",
    MetadataUnreadable: "trio-extreme read {metastream} --backwards --count 1{flag}, which shows what is stored",
    FrameTooLarge: "the same command with fewer or smaller events at a time",
    ReadOnly: "the same command without read_only in --url",
    Unsupported: "--url with a newer server",
    ProtocolError: "--url with the server's TCP port, by default 1113; 2113 is the port of its web interface",
    InvalidArgument: "trio-extreme --help",
}
_GRPC_HINTS: dict[type[TrioExtremeError], str] = {
    ConnectFailed: "?tls=false in --url, if the server has no TLS; eventstore://HOST:1113, if it is older than 20.6 and"
    " does not speak gRPC; or trio-extreme doctor{flag}, which finds out why",
    CertificateRefused: "the same command with ?tlsCaFile= in --url",
}
_AGAIN = "the same command again"


class CommandFailed(Exception):
    """An error that a command reports itself, with a suggestion."""

    def __init__(self, sentence: str, hint: str = "", code: int = FAILED) -> None:
        super().__init__(sentence)
        self.hint = hint
        self.code = code


def explain(error: BaseException, target: Target | None) -> tuple[int, str, str]:
    """Return the exit code, a sentence, and a suggestion."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, CommandFailed):
        return error.code, str(error), error.hint
    if isinstance(error, TrioExtremeError | OSError | ImportError):
        hint = _hint(error, target) if isinstance(error, TrioExtremeError) and target is not None else ""
        return _exit_code(error), str(error), hint
    sentence = f"this is a bug of trio-extreme: {type(error).__name__}: {error}"
    return FAILED, sentence, "the same command with TRIO_EXTREME_DEBUG=1, and report the traceback"


def _exit_code(error: BaseException) -> int:
    if isinstance(error, ConnectFailed | ConnectionLost | CertificateRefused):
        return NO_CONNECTION
    if isinstance(error, NotAuthenticated | AccessDenied):
        return NOT_ALLOWED
    if isinstance(error, WrongExpectedVersion):
        return WRONG_VERSION
    return USAGE if isinstance(error, InvalidArgument) else FAILED


def _hint(error: TrioExtremeError, target: Target) -> str:
    hints = _HINTS | _GRPC_HINTS if target.settings.grpc else _HINTS
    text = next((hint for kind, hint in hints.items() if isinstance(error, kind)), _AGAIN)
    stream = getattr(error, "stream", "") or target.stream
    if "{stream}" in text and not stream:
        return _AGAIN
    return text.format(
        stream=quote(stream),
        metastream=quote(f"$${stream}"),
        group=quote(getattr(error, "group", "")),
        login=quote(getattr(error, "login", "")),
        flag=target.flag,
        admin=target.url_for("admin"),
    )


def with_option_names(sentence: str, arguments: Iterable[str]) -> str:
    """Return a sentence of the library that calls its arguments like the options: `--max-count`."""
    # `read` is also a word; at the beginning it is an argument.
    names = [name if "_" in name else f"^{name}" for name in arguments]
    return re.sub(rf"\b(?:{'|'.join(names)})\b", lambda match: "--" + match[0].replace("_", "-"), sentence)
