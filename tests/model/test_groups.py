"""Settings of groups: the defaults of the .NET client, what is refused, and how an error says so."""

from dataclasses import fields

import pytest

from trio_extreme import END, START, ConsumerStrategy, InvalidArgument, PersistentSettings

# docs/internals/protocol.md, 3.10.
DEFAULTS = {
    "resolve_link_tos": True,
    "start_from": END,
    "message_timeout": 30.0,
    "record_statistics": False,
    "live_buffer_size": 500,
    "read_batch_size": 20,
    "buffer_size": 500,
    "max_retry_count": 10,
    "checkpoint_after_time": 2.0,
    "checkpoint_min_count": 1,
    "checkpoint_max_count": 1000,
    "subscriber_max_count": 0,
    "named_consumer_strategy": ConsumerStrategy.ROUND_ROBIN,
}
POSITIVE = ["live_buffer_size", "read_batch_size", "buffer_size", "checkpoint_min_count", "checkpoint_max_count"]
COUNTS = ["max_retry_count", "subscriber_max_count"]
SECONDS = ["message_timeout", "checkpoint_after_time"]


def assert_refused(message, **settings):
    """Both the constructor and `replace` refuse it, with an error that begins with the name of the argument."""
    for make in (PersistentSettings, PersistentSettings().replace):
        with pytest.raises(InvalidArgument, match=f"^{message}"):
            make(**settings)


def test_defaults():
    settings = PersistentSettings()
    assert {field.name: getattr(settings, field.name) for field in fields(PersistentSettings)} == DEFAULTS
    assert settings.replace(buffer_size=50) == PersistentSettings(buffer_size=50)


@pytest.mark.parametrize("value", [-1, 1.5, "1", None, True, 2**31])
def test_counts_are_whole_numbers(value):
    for name in POSITIVE + COUNTS:
        assert_refused(f"{name} must be a whole number from . to 2,147,483,647, not {value!r}", **{name: value})


def test_some_counts_can_be_zero():
    for name in POSITIVE:
        assert_refused(f"{name} must be a whole number from 1 ", **{name: 0})
    assert PersistentSettings(max_retry_count=0, subscriber_max_count=0).max_retry_count == 0


@pytest.mark.parametrize("value", [-1, -0.1, float("nan"), float("inf"), "1", None, True, 2_147_484])
def test_times_are_seconds_that_fit_the_protocol(value):
    for name in SECONDS:
        assert_refused(f"{name} must be a number of seconds .*, not {value!r}", **{name: value})
    assert PersistentSettings(checkpoint_after_time=0).checkpoint_after_time == 0


def test_times_that_look_like_milliseconds_cause_a_warning():
    for name in SECONDS:
        with pytest.warns(UserWarning, match=f"{name}=30000: times are in seconds.*{name}=30") as caught:
            PersistentSettings(**{name: 30_000})
        assert caught[0].filename == __file__
    PersistentSettings(message_timeout=7200, checkpoint_after_time=60)


def test_no_time_to_ack_is_refused():
    """Old servers take it for no limit, those from 20.6 let every event time out at once: pitfall 41."""
    assert_refused(r"message_timeout must be a number of seconds from 0.001 .*such as 86400", message_timeout=0)
    assert PersistentSettings(message_timeout=86400).message_timeout == 86400


def test_start_from():
    for start in (-1, 0, 7, START, END):
        assert PersistentSettings(start_from=start).start_from == start
    for start in (-2, 2**63 - 1, 1.0, "0", None, True):
        assert_refused("start_from must be an event number from 0 up, START or END", start_from=start)


def test_flags():
    for name in ("resolve_link_tos", "record_statistics"):
        assert_refused(f"{name} must be True or False, not 1", **{name: 1})


def test_a_buffer_too_small_for_a_batch_is_refused():
    """No event would ever come, or no answer: KurrentDB#1313, pitfall 42."""
    for batch, buffer in ((20, 20), (21, 20), (1, 1)):
        message = rf"read_batch_size \({batch}\) must be less than buffer_size \({buffer}\).*larger buffer_size"
        assert_refused(message, read_batch_size=batch, buffer_size=buffer)
    PersistentSettings(read_batch_size=19, buffer_size=20)


def test_checkpoint_min_count_must_not_exceed_the_maximum():
    message = r"checkpoint_min_count \(11\) must not exceed checkpoint_max_count \(10\)"
    assert_refused(message, checkpoint_min_count=11, checkpoint_max_count=10)
    PersistentSettings(checkpoint_min_count=1, checkpoint_max_count=1)


def test_strategies():
    for strategy in ConsumerStrategy:
        # A string becomes the member of that name.
        assert PersistentSettings(named_consumer_strategy=strategy.value).named_consumer_strategy is strategy
    known = "RoundRobin, DispatchToSingle, Pinned, PinnedByCorrelation"
    for unknown in ("roundrobin", "", None):
        assert_refused(
            f"named_consumer_strategy must be one of {known}, not {unknown!r}", named_consumer_strategy=unknown
        )
