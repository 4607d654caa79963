"""The texts, attributes and base classes of errors."""

import copy
import pickle
from inspect import signature
from uuid import UUID

import pytest

from trio_extreme import errors
from trio_extreme.model.values import Position

CAUSE = OSError("refused")
TEXTS = {
    errors.WrongExpectedVersion: {
        ("s", 3, 5): "stream 's' is not at event number 3, as was expected; its last event is number 5",
        ("s", 3, None): "stream 's' is not at event number 3, as was expected",
        ("s", 3, -1): "stream 's' has no events, although 3 was expected to be the number",
        ("s", -1, 5): "stream 's' exists, although NO_STREAM was expected; its last event is",
        ("s", -2, 5): "stream 's' already has some of these events",
        ("s", -4, -1): "stream 's' does not exist, although STREAM_EXISTS was expected",
        ("", None, None): "the transaction's stream is not at the expected version",
    },
    errors.CheckpointBeyondEnd: {
        ("s", 7, 0): "s: the checkpoint 7 is past the server's end; its last event is 0",
        ("s", 7, None): "s: the checkpoint 7 is past the server's end; it has no events",
        ("s", Position(7, 6), Position(5, 5)): "C:7/P:6 is past the server's end; its last event is C:5/P:5",
    },
    errors.EventNotFound: {("s", -1): "stream 's' has no events left", ("s", 7): "stream 's' has no event 7"},
    errors.StreamNotFound: {("s",): "stream 's' does not exist", ("s", 7): "stream 's' does not exist"},
    errors.StreamDeleted: {("s",): "stream 's' was deleted for ever"},
    errors.GroupNotFound: {("s", "g"): "stream 's' has no group 'g'", ("s", "g", "Sorry."): "no group 'g': Sorry."},
    errors.GroupExists: {("s", "g", "Sorry."): "stream 's' has a group 'g' already: Sorry."},
    errors.TooManyConsumers: {("s", "g"): "group 'g' of stream 's' has as many consumers as subscriber_max_count"},
    errors.Unsupported: {("filters", "20.6"): "this server does not know filters: servers have it since 20.6"},
    errors.MetadataUnreadable: {("s", 3, "no JSON"): "the metadata of stream 's' cannot be read"},
    errors.ConnectFailed: {("text", (CAUSE,)): "text", ("text",): "text"},
    errors.OutcomeUnknown: {("text", (UUID(int=1),)): "text", ("text",): "text"},
    errors.FrameTooLarge: {("text", 2000, 1000): "text"},
    errors.SubscriptionDropped: {("text", errors.DropReason.OTHER): "text"},
    errors.NotMaster: {("text", ("h", 1113)): "text"},
}


@pytest.mark.parametrize(("kind", "arguments"), [(kind, arguments) for kind in TEXTS for arguments in TEXTS[kind]])
def test_text_and_attributes_survive_copying_and_pickling(kind, arguments):
    error = kind(*arguments)
    assert TEXTS[kind][arguments] in str(error)
    given = signature(kind).bind(*arguments)
    given.apply_defaults()
    for other in (error, copy.copy(error), pickle.loads(pickle.dumps(error))):  # noqa: S301 - our own bytes
        assert (type(other), str(other)) == (kind, str(error))
        for name in given.arguments.keys() - {"message", "where", "words", "perhaps_softly"}:
            assert repr(getattr(other, name)) == repr(given.arguments[name])


def test_base_classes():
    kinds = [value for value in vars(errors).values() if isinstance(value, type) and issubclass(value, BaseException)]
    assert all(issubclass(kind, errors.TrioExtremeError) and kind.__doc__ for kind in kinds)
    assert issubclass(errors.InvalidArgument, ValueError)
    assert issubclass(errors.OperationTimedOut, TimeoutError)
    assert issubclass(errors.CheckpointBeyondEnd, errors.CheckpointError)
    refusals = {kind.__name__ for kind in kinds if issubclass(kind, errors.ServerError)}
    assert {"WrongExpectedVersion", "StreamNotFound", "StreamDeleted", "AccessDenied", "BadRequest"} < refusals
    assert not refusals & {"ConnectionLost", "OutcomeUnknown", "ProtocolError", "OperationTimedOut", "CheckpointError"}
