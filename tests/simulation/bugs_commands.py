"""Planted bugs that only days of commands show."""

from contextlib import contextmanager
from unittest.mock import patch
from uuid import uuid4

import trio

from trio_extreme import ANY, Connection
from trio_extreme.aggregates import commands, ids, parts, stalls
from trio_extreme.aggregates.history import History
from trio_extreme.aggregates.second_uses import Uses
from trio_extreme.aggregates.turns import Turn
from trio_extreme.net import reminders


@contextmanager
def no_expected_number():
    """Commands append whatever has happened since their read."""
    append = Connection.append

    async def unconditionally(self, stream, events, expected=ANY):
        return await append(self, stream, events, expected=ANY if events else expected)

    with patch.object(Connection, "append", unconditionally):
        yield


@contextmanager
def stale_cache():
    """A cached state gets the stream's last number, but not the events up to it."""
    extend = History.extend

    def extend_all_but_the_state(self, events):
        is_cached, state = self.ends is not None, self.state_after()
        extend(self, events)
        if is_cached:
            self._state = state

    with patch.object(History, "extend", extend_all_but_the_state):
        yield


@contextmanager
def refusal_not_confirmed():
    """A refusal rests on the read alone."""

    async def confirmed(*_):
        await trio.lowlevel.checkpoint()

    with patch.object(commands, "confirm", confirmed):
        yield


@contextmanager
def id_ignored():
    """Each call is a new command."""
    with patch.object(commands, "identify", lambda *_: (str(uuid4()),)):
        yield


@contextmanager
def same_event_ids():
    """Each decision of a command has the same event ids."""
    with_ids = ids.with_ids

    def derived(events, key):
        with patch.object(ids, "randbits", lambda _: 0):
            return with_ids(events, key)

    with patch.object(parts, "with_ids", derived):
        yield


@contextmanager
def nested_load_waits():
    """A load in a function waits for its turn."""
    with patch.object(commands, "enclosing_turn", lambda: None):
        yield


@contextmanager
def cycle_not_refused():
    """Only a cycle within one task is refused."""
    refuse_cycle = Turn.refuse_cycle

    def within_one_task(turn):
        if any(blocker._task is turn._task for blocker in turn.find_blockers()):
            refuse_cycle(turn)

    with patch.object(Turn, "refuse_cycle", within_one_task):
        yield


@contextmanager
def any_wait_is_a_cycle():
    """A command in a function never waits for its turn."""
    with patch.object(Turn, "find_blockers", lambda turn: [turn for queue in turn.queues.values() if queue.current]):
        yield


@contextmanager
def hang_not_logged():
    """A function may hang without a warning."""
    with patch.object(stalls, "_warn", lambda _: None):
        yield


@contextmanager
def warns_too_early():
    """A function that takes half a minute is logged."""
    with patch.object(reminders, "FIRST_REMINDER", 30), patch.object(stalls, "FIRST_REMINDER", 30):
        yield


@contextmanager
def timeouts_add_up():
    """Each call has the whole timeout once it has the turn."""
    with patch.object(commands, "note_outage", lambda *_: None):
        yield


@contextmanager
def transfer_in_two_appends():
    """The streams of a command are written one after another."""

    async def one_by_one(self, appends, checks):
        return [await self.append(stream, events, expected=number) for stream, events, number in appends]

    with patch.object(Connection, "append_atomically", one_by_one):
        yield


@contextmanager
def cause_ignored():
    """Each delivery of an event is a new command."""
    with patch.object(commands, "identify", lambda given, *_: (str(given or uuid4()),)):
        yield


@contextmanager
def purpose_ignored():
    """All commands of a cause are one, and nothing notices that the second has other streams."""
    with (
        patch.object(commands, "identify", lambda given, cause, _: ids.identify(given, cause, cause and "any")),
        patch.object(Uses, "add"),
    ):
        yield
