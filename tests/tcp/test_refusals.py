"""Answers that any request can get, and the features that old servers lack."""

from contextlib import suppress

import pytest
from hypothesis import given, settings, strategies as st

from tests.conformance.recorded import VERSIONS, load, scenarios
from tests.support.tcp_coding import answer_to, decide
from trio_extreme.errors import (
    BadRequest,
    NotAuthenticated,
    NotMaster,
    NotReady,
    ProtocolError,
    StreamDeleted,
    TrioExtremeError,
    Unsupported,
)
from trio_extreme.model.events import NewEvent
from trio_extreme.model.metadata import DefaultAcl, StreamMetadata
from trio_extreme.model.values import ANY, Position
from trio_extreme.operations.base import RetryLater, right_denied, server_error
from trio_extreme.operations.metadata import ReadDefaultAcl, ReadMetadata, SetDefaultAcl, SetMetadata
from trio_extreme.operations.node import Ping, Raw, Scavenge
from trio_extreme.operations.reading import LAST, ReadAll, ReadEvent, ReadStream
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.operations.writing import (
    Append,
    CommitTransaction,
    Delete,
    StartTransaction,
    TransactionOrigin,
    WriteTransaction,
)
from trio_extreme.tcp.node import Identify
from trio_extreme.tcp.refusals import is_unknown
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

Info = schema.NotHandled.MasterInfo

OPERATIONS = [
    Ping(),
    Identify("name"),
    Append("s", [NewEvent("Opened")], ANY, require_master=True),
    Delete("s", ANY, hard=False, require_master=True),
    ReadMetadata("s", require_master=False),
    ReadDefaultAcl(require_master=False),
    SetMetadata("s", StreamMetadata(), ANY, require_master=True),
    SetDefaultAcl(DefaultAcl(), ANY, require_master=True),
    ReadEvent("s", LAST, resolve_links=True, require_master=False),
    ReadStream("s", 0, 5, backwards=False, resolve_links=True, require_master=False),
    ReadStream("s", LAST, 5, backwards=True, resolve_links=True, require_master=False),
    ReadAll(Position(0, 0), 5, backwards=False, resolve_links=False, require_master=False),
    ReadAll(Position(0, 0), 5, backwards=True, resolve_links=False, require_master=False),
    Subscribe("s", resolve_links=True),
    StartTransaction(TransactionOrigin("s", ANY), require_master=True),
    WriteTransaction(7, [], require_master=True),
    CommitTransaction(7, None, [], require_master=True),
    Scavenge(),
]
each_operation = pytest.mark.parametrize("operation", OPERATIONS, ids=lambda operation: type(operation).__name__)


def not_handled(reason, info=b""):
    extra = info if isinstance(info, bytes) else info.SerializeToString()
    return schema.NotHandled(reason=reason, additional_info=extra).SerializeToString()


@each_operation
def test_answers_that_any_request_can_get(operation):
    with pytest.raises(NotAuthenticated, match="does not accept the credentials") as refused:
        decide(operation, Command.NOT_AUTHENTICATED, b"IDX10223: the token has expired\r\n   at System.IdentityModel")
    assert "System" not in str(refused.value)
    with pytest.raises(ProtocolError, match="CHECKPOINT_REACHED came as the answer to "):
        decide(operation, Command.CHECKPOINT_REACHED, b"")
    refusal = StreamDeleted("s")
    with pytest.raises(StreamDeleted) as caught:
        operation.recover_value(refusal)
    assert caught.value is refusal
    assert not operation.is_conclusive(refusal)


@each_operation
@settings(max_examples=settings().max_examples // 4)
@given(payload=st.binary(max_size=60), command=st.sampled_from([None, *Command]))
def test_garbage_raises_only_our_errors(operation, command, payload):
    with suppress(RetryLater, TrioExtremeError):
        decide(operation, answer_to(operation) if command is None else command, payload)


@pytest.mark.parametrize("reason", [0, 1, 99])
def test_a_busy_node_asks_for_a_retry(reason):
    """An unknown reason was not executed either."""
    with pytest.raises(RetryLater) as caught:
        decide(Ping(), Command.NOT_HANDLED, not_handled(reason))
    assert isinstance(caught.value.error, NotReady)
    assert ("too busy" in str(caught.value.error)) == (reason == 1)
    assert not caught.value.executed


@pytest.mark.parametrize(
    ("info", "endpoint", "secure", "text"),
    [
        (Info(external_tcp_address="h", external_tcp_port=1113), ("h", 1113), None, "which is h:1113"),
        (Info(external_secure_tcp_address="h", external_secure_tcp_port=5), None, ("h", 5), "which is h:5"),
        (Info(), None, None, "does not know its address"),
        (Info(external_tcp_address="h", external_tcp_port=70_000), None, None, "does not know its address"),
        (Info(external_tcp_address="h"), None, None, "does not know its address"),
        # Text that would forge a line in a log.
        (Info(external_tcp_address="h\nERROR", external_tcp_port=1113), None, None, "does not know its address"),
        (Info(external_tcp_address="h" * 254, external_tcp_port=1113), None, None, "does not know its address"),
    ],
)
def test_the_address_of_the_master(info, endpoint, secure, text):
    with pytest.raises(NotMaster, match=text) as caught:
        decide(Ping(), Command.NOT_HANDLED, not_handled(2, info))
    assert (caught.value.endpoint, caught.value.secure_endpoint) == (endpoint, secure)


def test_a_read_only_replica_names_no_master():
    with pytest.raises(NotMaster, match="read-only replica") as caught:
        decide(Ping(), Command.NOT_HANDLED, not_handled(3, Info(external_tcp_address="h", external_tcp_port=1113)))
    assert caught.value.endpoint is None
    with pytest.raises(ProtocolError):
        decide(Ping(), Command.NOT_HANDLED, not_handled(2, b"\xff"))


def test_text_from_a_peer_is_short_and_on_one_line():
    errors = [server_error("a\n\x1b[31m" + "b" * 5000)]
    for command in (Command.BAD_REQUEST, Command.NOT_AUTHENTICATED):
        with pytest.raises(TrioExtremeError) as caught:
            decide(Ping(), command, b"a\n\xff\x1b[31m" + b"b" * 5000)
        errors.append(caught.value)
    assert all(str(error).isprintable() and len(str(error)) < 2200 for error in errors)


@pytest.mark.parametrize(
    ("stream", "right", "attributes", "text"),
    [
        ("s", "$d", ("s", "$d"), "delete stream 's' (the right $d)"),
        ("$$s", "$r", ("s", "$mr"), "read the metadata of stream 's' (the right $mr)"),
        ("$$s", "$w", ("s", "$mw"), "write the metadata of stream 's' (the right $mw)"),
        (
            "$ce-s",
            "$r",
            ("$ce-s", "$r"),
            "read stream '$ce-s' (the right $r; by default only members of $admins have it)",
        ),
        ("$all", "$r", ("$all", "$r"), "read the log of all streams ($all) (the right $r; by default only"),
    ],
)
def test_access_denied_names_the_missing_right(stream, right, attributes, text):
    error = right_denied(stream, right)
    assert (error.stream, error.right) == attributes
    assert str(error).startswith(f"access denied: the user may not {text}")


@pytest.mark.parametrize("version", VERSIONS)
def test_recorded_bad_requests_tell_unknown_commands_from_bad_arguments(version):
    # Servers before 20.6 know no filters.
    unknown = {"unknown_command", "filtered"} if version in VERSIONS[:3] else {"unknown_command"}
    for scenario in scenarios(version):
        frames = load(version, scenario).frames
        for frame, answer in ((f, a) for a in frames for f in frames if f.from_client and f.label == a.label):
            if answer.code == Command.BAD_REQUEST and not answer.from_client:
                assert is_unknown(frame.code, answer.payload) == (scenario in unknown)


@pytest.mark.parametrize(
    ("text", "unknown"),
    [
        ("Could not unwrap network package for command 186.\r\nand more", True),
        ("Could not unwrap network package for command 187.\n", False),
        ("Could not unwrap network package for command 1860.\n", False),
        ("no: Could not unwrap network package for command 186.\n", False),
        ("Could not unwrap network package for command ١٨٦.\n", False),
    ],
)
def test_the_number_of_an_unknown_command(text, unknown):
    assert is_unknown(186, text.encode()) is unknown


def test_an_unknown_command_raises_unsupported():
    filtered = Raw(schema.FilteredReadAllEvents(), Command.FILTERED_READ_ALL_EVENTS_FORWARD)
    with pytest.raises(Unsupported, match=r"filtered reads and subscriptions.*20\.6\.0") as caught:
        decide(filtered, Command.BAD_REQUEST, b"Could not unwrap network package for command 186.\n")
    assert (caught.value.feature, caught.value.since) == ("filtered reads and subscriptions", "20.6.0")
    with pytest.raises(BadRequest, match="FilteredReadAllEventsForward"):
        decide(filtered, Command.BAD_REQUEST, b"Could not unwrap command FilteredReadAllEventsForward.\n")
    with pytest.raises(Unsupported, match=r"the command PING.*3\.9\.4"):
        decide(Ping(), Command.BAD_REQUEST, b"Could not unwrap network package for command 3.\n")
