"""Appends, deletes and transactions: the request, whether it may be sent twice, and each result of the answer."""

from functools import partial

import pytest

from tests.conformance.recorded import VERSIONS, load
from tests.support.tcp_coding import answer_to, decide, payload_of, read_answer
from trio_extreme.errors import (
    AccessDenied,
    InvalidTransaction,
    OperationTimedOut,
    OutcomeUnknown,
    ProtocolError,
    StreamDeleted,
    TrioExtremeError,
    WrongExpectedVersion,
)
from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS, DeleteResult, Position, WriteResult
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.writing import (
    Append,
    CommitTransaction,
    Delete,
    StartTransaction,
    TransactionOrigin,
    WriteTransaction,
)
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command

Result = schema.OperationResult
EVENTS = [NewEvent.json("a", {"x": 1}, {"m": 2}), NewEvent("b", b"binary")]
IDS = [event.id for event in EVENTS]


def append(expected=ANY, events=EVENTS):
    return Append("s", events, expected, require_master=True)


def delete(expected=ANY, *, hard=False):
    return Delete("s", expected, hard=hard, require_master=False)


def start(expected=3):
    return StartTransaction(TransactionOrigin("s", expected), require_master=True)


def write(events=EVENTS):
    return WriteTransaction(7, events, require_master=True)


def commit(expected=3, ids=IDS):
    origin = None if expected is None else TransactionOrigin("s", expected)
    return CommitTransaction(7, origin, ids, require_master=True)


def answer(operation, **fields):
    return read_answer(operation, MESSAGES[answer_to(operation)](**fields).SerializeToString())


def test_requests():
    event = partial(schema.NewEvent, metadata_content_type=0)
    events = [
        event(event_id=IDS[0].bytes_le, event_type="a", data_content_type=1, data=b'{"x":1}', metadata=b'{"m":2}'),
        event(event_id=IDS[1].bytes_le, event_type="b", data_content_type=0, data=b"binary", metadata=b""),
    ]
    for operation, message in (
        (append(4), schema.WriteEvents(event_stream_id="s", expected_version=4, require_master=True, events=events)),
        (write(), schema.TransactionWrite(transaction_id=7, require_master=True, events=events)),
        (start(-1), schema.TransactionStart(event_stream_id="s", expected_version=-1, require_master=True)),
        (commit(), schema.TransactionCommit(transaction_id=7, require_master=True)),
        # Servers up to 21 require fields that are zero or False.
        (
            delete(),
            schema.DeleteStream(event_stream_id="s", expected_version=-2, require_master=False, hard_delete=False),
        ),
    ):
        assert type(message).FromString(payload_of(operation)) == message
    assert list(append().event_ids) == list(write().event_ids) == list(commit().event_ids) == IDS


@pytest.mark.parametrize(
    ("operation", "resend", "lookup_stream"),
    [
        (append(0), Resend.SAME_IDS, "s"),
        (append(NO_STREAM), Resend.LOOK_UP, "s"),
        (append(ANY), Resend.LOOK_UP, "s"),
        (append(STREAM_EXISTS), Resend.LOOK_UP, "s"),
        (append(ANY, []), Resend.SAME_IDS, "s"),
        (delete(0, hard=True), Resend.SAME_IDS, None),
        (delete(NO_STREAM, hard=True), Resend.SAME_IDS, None),
        (delete(ANY, hard=True), Resend.NEVER, None),
        (delete(0), Resend.NEVER, None),
        (start(ANY), Resend.AGAIN, None),
        (write(), Resend.NEVER, None),
        (write([]), Resend.AGAIN, None),
        (commit(0), Resend.SAME_IDS, "s"),
        (commit(NO_STREAM), Resend.LOOK_UP, "s"),
        (commit(NO_STREAM, []), Resend.SAME_IDS, "s"),
        (commit(ANY), Resend.NEVER, None),
        (commit(None), Resend.NEVER, None),
    ],
)
def test_requests_that_may_be_sent_twice(operation, resend, lookup_stream):
    assert operation.resend is resend
    assert operation.lookup_stream == lookup_stream
    if lookup_stream:
        assert operation.found(5, 6) == WriteResult(5, 6, None)


def test_success():
    position = {"prepare_position": 100, "commit_position": 101}
    no_position = {"prepare_position": -1, "commit_position": -1}
    numbers = {"first_event_number": 5, "last_event_number": 6}
    for operation in (append(), commit()):
        assert answer(operation, result=0, **numbers, **position) == WriteResult(5, 6, Position(101, 100))
        # The server had the events before.
        assert answer(operation, result=0, **numbers, **no_position) == WriteResult(5, 6, None)
        # Servers from 22.6 leave out zeros.
        assert answer(operation) == WriteResult(0, 0, Position(0, 0))
    assert answer(delete(), result=0, **position) == DeleteResult(Position(101, 100))
    assert answer(delete(), result=0, **no_position) == DeleteResult(None)
    assert answer(start(), result=0, transaction_id=2**40) == 2**40
    assert answer(write(), result=0, transaction_id=7) is None


# Servers up to 21.10 send these fields with every refusal.
NOTHING_WRITTEN = {"first_event_number": -2147483648, "last_event_number": -2147483648, "commit_position": 0}


@pytest.mark.parametrize(
    ("operation", "fields", "actual"),
    [
        # 3.9 does not say.
        (append(3), NOTHING_WRITTEN, None),
        (append(3), NOTHING_WRITTEN | {"current_version": 5}, 5),
        (append(3), NOTHING_WRITTEN | {"current_version": -1}, -1),
        (append(3), NOTHING_WRITTEN | {"current_version": 0}, 0),
        # 22.6, which leaves out zeros.
        (append(3), {"first_event_number": -2147483648, "last_event_number": -2147483648}, 0),
        (delete(3), {}, None),
        (delete(3), {"current_version": 5}, 5),
        (delete(3), {"current_version": -1}, -1),
        (delete(NO_STREAM), {"current_version": 5}, 5),
        (delete(NO_STREAM), {}, None),
        (delete(ANY, hard=True), {"current_version": -1}, -1),
        (delete(NO_STREAM, hard=True), {"current_version": -1}, -1),
        (commit(3), {}, None),
        (commit(None), {}, None),
    ],
)
def test_wrong_expected_version(operation, fields, actual):
    with pytest.raises(WrongExpectedVersion) as caught:
        answer(operation, result=Result.WrongExpectedVersion, **fields)
    assert caught.value.actual == actual
    assert caught.value.stream == ("" if getattr(operation, "origin", "s") is None else "s")


@pytest.mark.parametrize(
    ("operation", "result", "error", "text"),
    [
        (append(), Result.StreamDeleted, StreamDeleted, "stream 's' was deleted"),
        (append(), Result.AccessDenied, AccessDenied, r"may not write to stream 's' \(the right \$w\)"),
        (append(), 77, ProtocolError, "result 77"),
        (delete(), Result.AccessDenied, AccessDenied, r"may not delete stream 's' \(the right \$d\)"),
        (start(), Result.AccessDenied, AccessDenied, "may not write to stream 's'"),
        (write(), Result.AccessDenied, AccessDenied, "the stream of transaction 7, or there is no such"),
        (write(), Result.InvalidTransaction, InvalidTransaction, "does not know this transaction"),
        (commit(), Result.AccessDenied, AccessDenied, "the stream of transaction 7, or there is no such"),
        (commit(None), Result.StreamDeleted, StreamDeleted, "the transaction's stream was deleted"),
    ],
)
def test_refusals(operation, result, error, text):
    with pytest.raises(error, match=text):
        answer(operation, result=result)


@pytest.mark.parametrize("result", [Result.PrepareTimeout, Result.CommitTimeout, Result.ForwardTimeout])
@pytest.mark.parametrize("operation", [append(), delete(), write(), commit(), commit(None), start()], ids=range(6))
def test_a_timeout_of_the_servers_does_not_mean_failure(operation, result):
    """The events may be written (pitfall 21). A transaction that was only started changes nothing."""
    with pytest.raises(RetryLater) as caught:
        answer(operation, result=result)
    executed = not isinstance(operation, StartTransaction)
    assert caught.value.executed is executed
    assert isinstance(caught.value.error, OutcomeUnknown if executed else OperationTimedOut)


@pytest.mark.parametrize("version", VERSIONS[:3])
def test_recorded_transactions(version):
    """Three commits succeed: the second of a committed transaction, the third of an empty one."""
    commits = []
    for reply in load(version, "transaction").answers:
        if reply.code in (Command.TRANSACTION_COMMIT_COMPLETED, Command.TRANSACTION_WRITE_COMPLETED):
            operation = commit() if reply.code == Command.TRANSACTION_COMMIT_COMPLETED else write()
            try:
                commits.append(decide(operation, reply.code, reply.payload))
            except TrioExtremeError as error:
                commits.append(type(error))
    first, again, unknown, wrong, empty = (value for value in commits if value is not None)
    assert (first.first, first.last) == (0, 2)
    assert first.position is not None
    assert again == WriteResult(0, 2, None)
    assert (unknown, wrong) == (AccessDenied, WrongExpectedVersion)
    assert (empty.first, empty.last) == (3, 2)
