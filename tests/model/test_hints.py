"""Errors and warnings that lead a new user to the cause."""

import pytest

import trio_extreme
from trio_extreme import (
    Filter,
    InvalidArgument,
    NotReady,
    OperationTimedOut,
    ServerError,
    StreamNotFound,
    TemporaryError,
)


def test_one_class_catches_the_six_errors_that_mean_try_again():
    values = {name: getattr(trio_extreme, name) for name in trio_extreme.__all__}
    found = {name for name, value in values.items() if isinstance(value, type) and issubclass(value, TemporaryError)}
    six = {"ConnectionLost", "NotMaster", "NotReady", "OperationTimedOut", "OutcomeUnknown", "TooManyConflicts"}
    assert found == {"TemporaryError", *six}
    assert issubclass(NotReady, ServerError)
    assert issubclass(OperationTimedOut, TimeoutError)


@pytest.mark.parametrize(
    ("stream", "projection"),
    [("$ce-order-line", "$by_category"), ("$et-Placed", "$by_event_type"), ("$bc-7", "$by_correlation_id")],
)
def test_a_missing_stream_of_links_names_its_projection_and_advises_no_append(stream, projection):
    assert projection in str(StreamNotFound(stream))
    assert "append" not in str(StreamNotFound(stream))
    assert "append" in str(StreamNotFound(stream[1:]))


@pytest.mark.parametrize("make", [Filter.by_stream, Filter.by_type])
def test_a_wildcard_in_a_prefix_is_refused(make):
    assert make(regex="orders-.*").regex == "orders-.*"
    with pytest.raises(InvalidArgument, match="a prefix needs no wildcard, so leave it out, or use regex="):
        make("a", "orders-*")
