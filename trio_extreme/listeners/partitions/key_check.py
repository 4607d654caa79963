"""Stops a listener whose `key` has changed without its `key_version`, before it skips or repeats events.

Each partition stores one of its recent events with the hash of that event's key. The check reads the event again. An
event that is gone proves nothing.
"""

from functools import partial

from trio_extreme.checkpoints.coverage import KeySample, digest
from trio_extreme.errors import CheckpointError, FrameTooLarge, ServerError
from trio_extreme.listeners.failures.retry_logging import Outage
from trio_extreme.listeners.layouts import Layout, hash_of
from trio_extreme.listeners.partitions.options import Options
from trio_extreme.listeners.waiting.stalls import Waits
from trio_extreme.model.events import Event

SAMPLE_AGE = 60.0
"""Seconds after which a partition stores a newer event, because old ones may expire."""

_KEY_LENGTH = 3
"""The hash of a key is too short to identify a person."""


def needs_samples(options: Options, layout: Layout) -> bool:
    """Return whether the user's key divides the events of a layout."""
    return options.key is not None and layout.partitions > 1 and options.suits(layout)


def sample_of(options: Options, layout: Layout, event: Event) -> KeySample:
    key = hash_of(options.key_in(layout)(event))
    return KeySample(event.checkpoint, digest(event.id_bytes.hex()), digest(str(key))[:_KEY_LENGTH])


async def check_key_sample(options: Options, layout: Layout, sample: KeySample | None, waits: Waits) -> None:
    """Raise `CheckpointError` if `key` returns something else for the event that a partition has stored."""
    if sample is None or not needs_samples(options, layout):
        return
    try:
        with waits.of("the server to send an event with which its key is checked"):
            event = await Outage(waits.who, "the server").retry(partial(options.source.read_at, sample.checkpoint))
    except ServerError, FrameTooLarge:
        # The place may belong to another log, which the subscription reports.
        return
    if event is None or digest(event.id_bytes.hex()) != sample.id:
        return
    try:
        found = sample_of(options, layout, event)
    except Exception:  # noqa: BLE001 - the event's data may have been erased, and the key is not needed for it again
        return
    if found.key != sample.key:
        raise CheckpointError(
            f"{options.where}: key= returns another value for {event!r} than when that event was handled, so events "
            f"would be skipped or repeated. If you have changed key=, pass another key_version= than "
            f"{options.key_version!r}. Otherwise, make key= depend only on the event, and not on the process"
        )
