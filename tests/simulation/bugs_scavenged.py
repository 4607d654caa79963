"""Planted bugs that need scavenges, hard deletes or explicit transactions."""

from unittest.mock import AsyncMock, patch

from tests.simulation.planting import bug, bug_of
from trio_extreme.client.transaction import Transaction
from trio_extreme.grpc import cursor, indexes, subscribing
from trio_extreme.operations.writing import Append, CommitTransaction
from trio_extreme.reading import readers

# --- appends that break scavenges


@bug_of("grpc")
def empty_append_sent_as_it_is():
    """An append without events is sent with ANY or NO_STREAM."""
    init = Append.__init__

    def keep_expected(self, stream, events, expected, **options):
        init(self, stream, events, expected, **options)
        self.expected, self.replaced, self.has_steps = expected, None, False

    with patch.object(Append, "__init__", keep_expected):
        yield


@bug
def empty_transaction_committed():
    """A transaction without events is committed, although its stream may have been hard-deleted."""
    commit = Transaction._commit

    async def commit_anyway(self, id):
        if self._event_ids:
            await commit(self, id)
        else:
            operation = CommitTransaction(id, self._origin, (), require_master=self._require_master)
            self._result = await self._requests.call(operation, self._credentials)

    with patch.object(Transaction, "_commit", commit_anyway):
        yield


# --- subscriptions at a scavenged position


def _start_not_verified(*, with_filter):
    choose = subscribing.Feed._choose_filter

    async def trust(self):
        option = await choose(self)
        if (self.filter is not None) == with_filter:
            self._doubted_notice = ""
        return option

    return patch.object(subscribing.Feed, "_choose_filter", trust)


@bug_of("grpc")
def scavenged_start_trusted():
    """A subscription to the log relies on an old server to drop only the event at its position."""
    with _start_not_verified(with_filter=False):
        yield


@bug_of("grpc")
def scavenged_start_trusted_with_a_filter():
    """A subscription with a filter relies on an old server to drop only the event at its position."""
    with _start_not_verified(with_filter=True):
        yield


# --- indexes


@bug_of("grpc")
def end_of_index_believed():
    """A read of an index ends where the server says so."""
    with patch.object(indexes, "is_cut", AsyncMock(return_value=False)):
        yield


@bug_of("grpc")
def caught_up_with_index_believed():
    """A subscription to an index has caught up when the server says so."""
    with patch.object(subscribing, "is_cut", AsyncMock(return_value=False)):
        yield


# --- reading backwards


@bug
def read_back_from_inside_a_transaction():
    """A backward read of the log over TCP begins at its position, even inside a transaction."""
    with patch.object(readers, "needs_later_start", lambda _: False):
        yield


@bug_of("grpc")
def page_back_from_inside_a_transaction():
    """Each call of a backward read of the log over gRPC begins at the last event, even inside a transaction."""
    with patch.object(cursor, "needs_later_start", lambda start: start.past):
        yield
