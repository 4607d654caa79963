"""The policies for an event whose handler has raised an exception, and the decision between them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias, cast

from trio_extreme.client import validation
from trio_extreme.errors import refuse
from trio_extreme.listeners.parking import may_come_from_parking
from trio_extreme.model.backoff import backoff
from trio_extreme.model.events import Event
from trio_extreme.model.groups import NakAction
from trio_extreme.model.values import check_integer

FOR_READ_MODELS = "a read model can also have DeadLetter()"


@dataclass(frozen=True, slots=True)
class Skip:
    """Skip the event and continue with the next. This is logged as an ERROR, and `status` keeps the error."""


@dataclass(frozen=True, slots=True)
class Stop:
    """End the listener without an error: `run` returns, and the next run starts with the same event."""


@dataclass(frozen=True, slots=True)
class Park:
    """Append a link to the event to `stream` and continue with the next.

    It suits a listener without a transaction. A read model needs `DeadLetter`.

    The link's metadata is JSON with the fields `listener`, `error` (its type) and `reason` (its text, which may quote
    the event's data). Only a `GroupListener` accepts `Park()` without a stream: the group parks the event.
    """

    stream: str | None = None

    def __post_init__(self) -> None:
        if self.stream is not None:
            validation.check_stream(self.stream)


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """Put the event into a table of the store, in the transaction that moves the checkpoint, and continue.

    Later events with the same key wait behind it, and other keys go on. The listener retries each key in order: when it
    starts or takes over, with a growing delay, and after `Listener.retry_dead_letters`. Each event is still applied
    exactly once. It needs one of this library's stores in PostgreSQL or SQLite. See `docs/guides/dead-letters.md`.
    """


@dataclass(frozen=True, slots=True)
class Retry:
    """Call the handler again up to `times` times, then do what `then` says. None raises the error.

    The delay is `backoff` seconds before the first retry and doubles each time, up to `max_backoff`.
    """

    times: int = 3
    backoff: float = 0.1
    max_backoff: float = 30.0
    then: Skip | Stop | Park | DeadLetter | None = None

    def __post_init__(self) -> None:
        check_integer("times", self.times, 1, wanted="1 or more")
        for policy in (Skip, Stop):
            # Released programs may pass the class.
            if cast("object", self.then) is policy:
                object.__setattr__(self, "then", policy())
        if not isinstance(self.then, Skip | Stop | Park | DeadLetter | None):
            refuse("then", "Skip(), Park(…), Stop() or None", self.then, FOR_READ_MODELS)
        if not 0 <= self.backoff <= self.max_backoff:
            refuse("backoff", f"between 0 and max_backoff ({self.max_backoff!r} seconds)", self.backoff)

    def delay(self, attempt: int) -> float:
        """Return how many seconds to wait before this retry. The first retry is number 0."""
        return next(backoff(self.backoff, self.max_backoff, skip=attempt))


OnError: TypeAlias = Retry | Skip | Stop | Park | DeadLetter | None
"""The policy for an event whose handler raised an exception. None ends the listener with that exception."""


def last_resort(on_error: OnError) -> Skip | Stop | Park | DeadLetter | None:
    """Return the policy that applies after all retries."""
    return on_error.then if isinstance(on_error, Retry) else on_error


def decide(on_error: OnError | NakAction, retries: int, event: Event, *, is_of_log: bool) -> OnError | NakAction:
    """Return the policy for an event that has failed again after this many retries. `Retry` means one more."""
    if isinstance(on_error, Retry):
        if retries < on_error.times:
            return on_error
        on_error = on_error.then
    if isinstance(on_error, Park | NakAction) and is_of_log and may_come_from_parking(event):
        # In the log, each parked link is another event, which could fail and be parked in turn.
        return Skip()
    return on_error
