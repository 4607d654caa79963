"""Planted bugs that only days of commands show."""

from contextlib import contextmanager
from unittest.mock import patch
from uuid import uuid4

from trio_extreme import ANY, Connection, WriteResult
from trio_extreme.aggregates import commands
from trio_extreme.aggregates.history import History


@contextmanager
def no_expected_number():
    """Commands append whatever has happened since their read."""
    append = Connection.append

    async def unconditionally(self, stream, events, expected):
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
    append_at = commands.append_at

    async def only_events(conn, stream, number, events):
        return await append_at(conn, stream, number, events) if events else WriteResult(number + 1, number, None)

    with patch.object(commands, "append_at", only_events):
        yield


@contextmanager
def id_ignored():
    """Each call is a new command."""
    with patch.object(commands, "_check_id", lambda _: str(uuid4())):
        yield
