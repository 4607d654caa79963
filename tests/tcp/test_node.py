"""Ping, identification, scavenging, and any other message."""

import pytest

from tests.conformance.recorded import VERSIONS, load
from tests.support.tcp_coding import answer_to, command_of, decide, payload_of
from trio_extreme import messages
from trio_extreme.errors import AccessDenied, BadRequest, ProtocolError, ServerError
from trio_extreme.model.values import ScavengeResult, ScavengeStatus
from trio_extreme.operations.node import Raw, Scavenge
from trio_extreme.operations.resending import Resend
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

READS = [
    (messages.ReadEvent(), None, 0xB0, 0xB1),
    (messages.ReadStreamEvents(), Command.READ_STREAM_EVENTS_BACKWARD, 0xB4, 0xB5),
    # Not 0xBD: pitfall 35.
    (messages.FilteredReadAllEvents(), Command.FILTERED_READ_ALL_EVENTS_BACKWARD, 0xBC, 0xBE),
]
WRITES = [
    (messages.WriteEvents(), None, 0x82, 0x83),
    (messages.TransactionCommit(), None, 0x88, 0x89),
    (messages.CreatePersistentSubscription(), None, 0xC8, 0xC9),
    (messages.ScavengeDatabase(), None, 0xD0, 0xD1),
]


@pytest.mark.parametrize(("message", "command", "code", "answer"), READS + WRITES)
def test_raw_finds_command_answer_and_retry_rule(message, command, code, answer):
    raw = Raw(message, command)
    assert (command_of(raw), answer_to(raw), raw.answer) == (code, answer, answer)
    assert raw.resend is (Resend.AGAIN if code >= 0xB0 and code < 0xC0 else Resend.NEVER)
    filled = type(message)()
    schema.fill_required(filled)
    assert payload_of(raw) == filled.SerializeToString()
    # The caller's own message is unchanged.
    assert message.ListFields() == []


def test_raw_returns_failures_as_messages():
    done = messages.WriteEventsCompleted(result=messages.OperationResult.WrongExpectedVersion)
    raw = Raw(messages.WriteEvents(), None)
    assert decide(raw, Command.WRITE_EVENTS_COMPLETED, done.SerializeToString()) == done
    with pytest.raises(BadRequest):
        decide(raw, Command.BAD_REQUEST, b"no")
    # Pitfall 34: a filtered read is refused by the reply of an unfiltered one.
    refusal = messages.ReadAllEventsCompleted(result=messages.ReadAllEventsCompleted.ReadAllResult.AccessDenied)
    raw = Raw(messages.FilteredReadAllEvents(), Command.FILTERED_READ_ALL_EVENTS_FORWARD)
    assert decide(raw, Command.READ_ALL_EVENTS_FORWARD_COMPLETED, refusal.SerializeToString()) == refusal


def scavenged(message):
    return decide(Scavenge(), Command.SCAVENGE_DATABASE_COMPLETED, message.SerializeToString())


def old(result, error=None, seconds=1.5, saved=77):
    """The answer of servers up to 4.1."""
    return schema.ScavengeDatabaseCompleted(
        result=result, error=error, total_time_ms=int(seconds * 1000), total_space_saved=saved
    )


def new(result, scavenge_id="an id"):
    """The answer of servers from 5.0; those from 22.6 leave out zeros."""
    return schema.ScavengeDatabaseResponse(result=result, scavengeId=scavenge_id)


@pytest.mark.parametrize(
    ("message", "result"),
    [
        (old(0), ScavengeResult(ScavengeStatus.FINISHED, seconds=1.5, space_saved=77)),
        (old(0, seconds=0, saved=-5), ScavengeResult(ScavengeStatus.FINISHED, seconds=0, space_saved=-5)),
        (old(1), ScavengeResult(ScavengeStatus.IN_PROGRESS)),
        (new(0), ScavengeResult(ScavengeStatus.STARTED, scavenge_id="an id")),
        (new(None), ScavengeResult(ScavengeStatus.STARTED, scavenge_id="an id")),
        (new(None, None), ScavengeResult(ScavengeStatus.STARTED)),
        (new(1, None), ScavengeResult(ScavengeStatus.IN_PROGRESS)),
    ],
)
def test_scavenge(message, result):
    assert scavenged(message) == result


@pytest.mark.parametrize(
    ("message", "error", "text"),
    [
        (old(2, "Access denied."), AccessDenied, r"may not scavenge; members of \$admins and \$ops may"),
        (new(2), AccessDenied, "may not scavenge"),
        (old(2, "The disk\nis full."), ServerError, "with an error: The disk is full."),
        (old(77), ProtocolError, "result 77"),
        (new(77), ProtocolError, "result 77"),
    ],
)
def test_a_refused_scavenge(message, error, text):
    with pytest.raises(error, match=text) as caught:
        scavenged(message)
    assert type(caught.value) is error


@pytest.mark.parametrize("version", VERSIONS[:2])
def test_a_recorded_scavenge(version):
    """First without a login, then as admin."""
    answers = load(version, "not_ready_scavenge").answers
    denied, done = (a for a in answers if a.code == Command.SCAVENGE_DATABASE_COMPLETED)
    with pytest.raises(AccessDenied):
        decide(Scavenge(), denied.code, denied.payload)
    assert decide(Scavenge(), done.code, done.payload).status is ScavengeStatus.FINISHED
