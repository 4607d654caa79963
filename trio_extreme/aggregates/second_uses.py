"""Rejects the second use of a purpose or an id, because that command would be dropped as a duplicate.

`Aggregates` calls this for each command that has a purpose or an id. The functions and the events of two commands are
never compared.

Rule 1: one call of a handler may use a purpose or an id once for each stream and cause.
Rule 2: a use counts only for the streams that have events of the command, and only once the command has returned. So a
command may be sent again after a rejection or an error.
Rule 3: the uses in a decision function are forgotten after a conflict, because the function is called again.
Rule 4: outside a handler, nothing shows where a delivery ends. So only a loop over recipients is rejected there: a
duplicate for other streams, with the very same event object as its cause.
"""

from collections import deque
from collections.abc import Collection, Iterator
from typing import NamedTuple, NoReturn

from trio_extreme.aggregates.turns import Turn
from trio_extreme.model.events import RecordedEvent
from trio_extreme.model.handler_calls import handler_call, refuse_command

_MAX_RECENT = 32
"""Few, because each keeps its cause, and an event keeps its whole page in memory."""


class Use(NamedTuple):
    """A command that has a purpose or an id."""

    identity: tuple[str, ...]
    has_id: bool
    cause: RecordedEvent | None
    streams: frozenset[str]

    @property
    def delivery(self) -> object:
        """The cause and its link, or None without a cause. A batch can have an event directly and through a link."""
        return None if self.cause is None else (self.cause, getattr(self.cause, "link", None))


def check_unused(use: Use, streams: Collection[str]) -> None:
    """Raise `UnusableCommand` if the running call of a handler has used this purpose or id for one of these streams."""
    commands, delivery = handler_call.get().commands or {}, use.delivery
    for stream in streams:
        earlier = commands.get((stream, use.identity))
        # The events of a batch may share an id, and only their causes tell them apart.
        if earlier and (delivery is None or None in earlier or delivery in earlier):
            _refuse(use, f"this call of a handler has already used {_name(use)} for stream {stream!r}")


def forget_nested_uses(turn: Turn) -> None:
    """Forget the commands that were sent from the decision function of this turn's command."""
    for earlier in list((handler_call.get().commands or {}).values()):
        for delivery in [delivery for delivery, enclosing in earlier.items() if turn in enclosing]:
            del earlier[delivery]


class Uses:
    """Records the commands of one `Aggregates` that have returned."""

    def __init__(self) -> None:
        # The latest commands for several streams that were sent outside a handler.
        self._recent: deque[Use] = deque(maxlen=_MAX_RECENT)

    def add(self, use: Use, turn: Turn, stored_in: Collection[str], *, is_repeat: bool) -> None:
        """Record a command whose events are in the streams `stored_in`. Raises `UnusableCommand` for a second use."""
        call = handler_call.get()
        if not stored_in:
            return
        if call.is_running:
            # The handler may have sent both commands concurrently.
            check_unused(use, stored_in)
            if call.commands is None:
                call.commands = {}
            for stream in stored_in:
                call.commands.setdefault((stream, use.identity), {})[use.delivery] = tuple(_enclosing(turn))
        elif use.cause is not None and len(use.streams) > 1:
            if is_repeat:
                self._check_same_streams(use, stored_in)
            self._recent.append(use)

    def _check_same_streams(self, use: Use, stored_in: Collection[str]) -> None:
        for earlier in self._recent:
            is_same = earlier.cause is use.cause and earlier.identity == use.identity
            if is_same and earlier.streams != use.streams and (shared := earlier.streams.intersection(stored_in)):
                _refuse(use, f"{_name(use)} was already used with this cause for stream {min(shared)!r}")


def _enclosing(turn: Turn) -> Iterator[Turn]:
    while turn.outer is not None:
        turn = turn.outer
        yield turn


def _name(use: Use) -> str:
    return f"{'id' if use.has_id else 'purpose'}={use.identity[-1]!r}"


def _refuse(use: Use, finding: str) -> NoReturn:
    for_batches = " If several events of a batch have this id, pass each event as cause=." if use.cause is None else ""
    refuse_command(
        f"{finding}, so this command would be dropped as a duplicate. Give this command and each later one its own "
        f"{'id' if use.has_id else 'purpose'}=. Do not change the first command, even in a loop, or it is applied "
        f"twice.{for_batches} To retry a handler, use on_error=Retry(…) instead of a loop. See "
        '"Several commands with one cause" in docs/guides/workflows.md'
    )
