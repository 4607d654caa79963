"""Lets the secondary indexes of embedded nodes lag behind the log, as those of servers do."""

import sys
from math import inf

from trio_extreme import NewEvent
from trio_extreme.embedded.grpc import indexes
from trio_extreme.embedded.storage.log import position_of
from trio_extreme.embedded.storage.records import LogPosition


class IndexLag:
    """Hides the end of the log from the reads of indexes, and from their subscriptions."""

    def __init__(self, conn, monkeypatch):
        self._conn = conn
        self._indexed = inf
        events_from = indexes._events_from

        def indexed_from(*arguments, **options):
            return (record for record in events_from(*arguments, **options) if record.commit <= self._indexed)

        def new_pages(follower):
            start = LogPosition(max(follower._after.commit, 0), follower._after.prepare + 1)
            for page in indexes.index_pages(follower._store, start, sys.maxsize, follower._matches, backward=False):
                follower._after = position_of(page[-1])
                follower._reached = follower._after
                yield page

        monkeypatch.setattr(indexes, "_events_from", indexed_from)
        monkeypatch.setattr(indexes.IndexFollower, "new_pages", new_pages)

    def stop_at(self, position):
        self._indexed = position.commit

    async def end(self):
        self._indexed = inf
        # Only a write wakes the node's subscriptions.
        await self._conn.append("$wakeups", NewEvent("Woken"))
