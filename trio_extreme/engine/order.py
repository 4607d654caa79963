"""Keeps the changes of each stream in the order of their calls.

Rule 1: a change is sent while earlier ones are under way only if the server will not let it overtake them. The
exception is an append without a number behind others of its kind: over TCP, servers reorder those of users outside
`$admins`, and waiting would limit such a user to one append per round trip.
Rule 2: once a change must be sent again, nothing else is sent until all that are under way have an answer. They are
then sent again in their first order, after a search for those that may have been written.
Rule 3: a node that refuses one change may become ready just before the next. So after a refusal, and wherever an
election may be going on, one change goes ahead alone, and the others follow when it has its answer.
Rule 4: an atomic append belongs to the queue of one stream, and is held in those of its other streams until it has an
outcome. It is sent when it is the next in all of them. It joins them all at once, so two never wait for each other.
"""

from collections import OrderedDict
from operator import attrgetter
from typing import Any

import trio

from trio_extreme.engine.append_recovery import AppendRecovery
from trio_extreme.engine.current_session import CurrentSession
from trio_extreme.engine.pending import UNCERTAIN, WAITING, PendingRequest
from trio_extreme.engine.write_order import WriteOrder

type Change = PendingRequest[Any]

MAX_IDLE = 1024
"""How many streams without a change are remembered for their last number."""

_ticket = attrgetter("ticket")


class StreamQueue:
    """The changes of one stream that have no outcome yet."""

    __slots__ = ("held", "is_flowing", "is_shuffled", "last_number", "last_sent", "scout", "search", "under_way")

    def __init__(self) -> None:
        self.under_way: dict[Change, None] = {}
        self.last_sent: Change | None = None
        #: Changes that wait for their turn. `is_shuffled` means that some came back from the server.
        self.held: OrderedDict[Change, None] = OrderedDict()
        self.is_shuffled = False
        #: True if several changes may be under way. If not, `scout` is the one whose answer allows it.
        self.is_flowing = False
        self.scout: Change | None = None
        self.search: Search | None = None
        #: The number of the last event that this session has appended.
        self.last_number = -1

    def take_back(self, request: Change) -> None:
        """Hold a change that was sent and must be sent again."""
        del self.under_way[request]
        self.held[request] = None
        self.is_shuffled = True
        self.is_flowing = False
        self.scout = None

    def is_next(self, request: Change) -> bool:
        """True if nothing is under way, and this is the earliest change that is held."""
        if self.under_way or not self.held:
            return False
        return request is (min(self.held, key=_ticket) if self.is_shuffled else next(iter(self.held)))

    def sort(self) -> None:
        """Restore the order of the calls."""
        self.held = OrderedDict.fromkeys(sorted(self.held, key=_ticket))
        self.is_shuffled = False
        for request in self.held:
            if request.state is WAITING and request.doubtful:
                request.wait_again()


class Search:
    """The appends that wait for one search of their stream."""

    def __init__(self, queue: StreamQueue, first: Change) -> None:
        key = first.operation.lookup_stream, first.credentials
        self.requests = {
            request: None
            for request in queue.held
            if request.state is UNCERTAIN and (request.operation.lookup_stream, request.credentials) == key
        }
        self.scope = trio.CancelScope()


class ChangeOrder:
    """The queues of all streams that a connection is changing."""

    def __init__(self, current: CurrentSession, attempt_timeout: float) -> None:
        self._current = current
        self._attempt_timeout = attempt_timeout
        self._recovery = AppendRecovery(current, attempt_timeout)
        self.write_order = WriteOrder(current, attempt_timeout, self._advance_all)
        self._queues: dict[str, StreamQueue] = {}
        self._max_queues = MAX_IDLE
        self._tickets = 0
        self._is_wary = False
        # The streams of each batch of `append_many` that is under way.
        self._batches: list[frozenset[str]] = []

    def submit(self, request: Change) -> None:
        """Send a change, for the first time or again, as soon as it is its turn."""
        stream = request.operation.changed_stream
        queue = self._queues[stream] if stream in self._queues else self._add_queue(stream)
        if not request.ticket:
            self._tickets += 1
            request.ticket = self._tickets
            if request.operation.other_streams:
                self._hold_others(request)
                # Adding their queues may have removed this one, which is still idle.
                self._queues[stream] = queue
            if not queue.held:
                if not queue.under_way:
                    queue.is_flowing = not self._is_wary
                if self._try_send(queue, request):
                    return
            queue.held[request] = None
        elif request in queue.under_way:
            self.take_back(request)
        self._advance(queue)

    def reserve(self, request: Change) -> None:
        """Keep the turn of a change that waits for room in the limiter."""
        stream = request.operation.changed_stream
        queue = self._queues.get(stream) or self._add_queue(stream)
        self._tickets += 1
        request.ticket = self._tickets
        queue.held[request] = None
        self._hold_others(request)

    def _hold_others(self, request: Change) -> None:
        for stream in request.operation.other_streams:
            (self._queues.get(stream) or self._add_queue(stream)).held[request] = None

    def take_back(self, request: Change) -> None:
        """Hold later changes back, because this one has to be sent again."""
        self._is_wary = True
        self.keep_turn(request)

    def keep_turn(self, request: Change) -> None:
        """Hold later changes back, because this one has more to send."""
        queue = self._queues[request.operation.changed_stream]
        if request in queue.under_way:
            queue.take_back(request)

    def remove(self, request: Change) -> None:
        """Let later changes go on: this one has its outcome, or its caller has left."""
        operation = request.operation
        queue = self._queues[operation.changed_stream]
        if request.value is not None and operation.lookup_stream == operation.changed_stream:
            queue.last_number = request.value.last
        if request in queue.under_way:
            del queue.under_way[request]
            if request is queue.scout:
                queue.is_flowing = request.answer is not None
                queue.scout = None
        else:
            del queue.held[request]
            if search := queue.search:
                search.requests.pop(request, None)
                if not search.requests:
                    search.scope.cancel()
                    queue.search = None
        if not queue.under_way:
            queue.last_sent = None
        if operation.other_streams:
            self._release_others(request)
        if queue.held:
            self._advance(queue)

    def next_in_line(self, stream: str) -> Change | None:
        """Return the change that waits only for the one that is under way, if there is one."""
        queue = self._queues[stream]
        if len(queue.under_way) != 1 or queue.is_shuffled or not queue.held:
            return None
        request = next(iter(queue.held))
        return request if request.state is WAITING and request.serial else None

    def is_changing(self, streams: frozenset[str]) -> bool:
        """True if one of these streams has a change without an outcome. Batches do not count."""
        return any(
            self._queues[stream].under_way or self._queues[stream].held for stream in self._queues.keys() & streams
        )

    def hold_for_batch(self, streams: frozenset[str]) -> None:
        """Let changes of these streams wait until `release_batch`."""
        self._batches.append(streams)

    def release_batch(self, streams: frozenset[str]) -> None:
        self._batches.remove(streams)
        for stream in sorted(self._queues.keys() & streams):
            self._advance(self._queues[stream])

    def _release_others(self, request: Change) -> None:
        others = [self._queues[stream] for stream in request.operation.other_streams]
        for queue in others:
            del queue.held[request]
        for queue in others:
            self._advance(queue)

    def connected(self) -> None:
        """Prepare for a new session. `submit` is then called for every change that waits."""
        self._recovery = AppendRecovery(self._current, self._attempt_timeout)
        self.write_order = WriteOrder(self._current, self._attempt_timeout, self._advance_all)
        self._forget_idle()
        self.forget_server()
        for queue in self._queues.values():
            for request in tuple(queue.under_way):
                queue.take_back(request)
            queue.is_flowing = False
            queue.search = None

    def forget_server(self) -> None:
        """Rely on nothing that the last server has said. The next may have been restored from a backup."""
        self._is_wary |= self._current.may_elect
        for queue in self._queues.values():
            queue.last_number = -1

    def _add_queue(self, stream: str) -> StreamQueue:
        if len(self._queues) >= self._max_queues:
            self._forget_idle()
        queue = StreamQueue()
        self._queues[stream] = queue
        return queue

    def _forget_idle(self) -> None:
        self._queues = {stream: queue for stream, queue in self._queues.items() if queue.under_way or queue.held}
        self._max_queues = 2 * len(self._queues) + MAX_IDLE

    def _advance_all(self) -> None:
        for queue in self._queues.values():
            self._advance(queue)

    def _advance(self, queue: StreamQueue) -> None:
        """Send the changes whose turn it is, or start the search that they wait for."""
        if queue.search or (queue.under_way and not queue.is_flowing) or self._current.session is None:
            return
        if queue.is_shuffled:
            queue.sort()
        while queue.held:
            request = next(iter(queue.held))
            if request.operation.other_streams and (own := self._queues[request.operation.changed_stream]) is not queue:
                if own.is_next(request):
                    self._advance(own)
                return
            if request.state is UNCERTAIN and not queue.under_way:
                queue.search = Search(queue, request)
                self._current.begin(self._search, queue, queue.search)
            # Without a serial it has just been admitted, and its caller may have been cancelled.
            if request.state is not WAITING or not request.serial or not self._try_send(queue, request):
                return
            del queue.held[request]

    def _try_send(self, queue: StreamQueue, request: Change) -> bool:
        """Send a change if there is a session and it may follow those under way. Return whether it was sent."""
        operation = request.operation
        earlier = queue.last_sent
        if (self._batches or operation.other_streams) and self._waits_elsewhere(request):
            return False
        if queue.under_way:
            assert earlier is not None
            # Over gRPC, the user and `require_master` select the call, and only one call keeps an order.
            if not (
                queue.is_flowing
                and operation.is_append
                and earlier.operation.is_append
                # Servers up to 5.0 keep no order between a stream and its metadata.
                and operation.stream == earlier.operation.stream
                and request.credentials == earlier.credentials
                and operation.require_master is earlier.operation.require_master
                and not (self._current.forwards or earlier.has_lost_call or earlier.operation.has_steps)
            ):
                return False
            if not (operation.is_unconditional and earlier.operation.is_unconditional) and not (
                operation.require_master is not False and self.write_order.is_known_kept(request.credentials)
            ):
                return False
        if not self._current.send(request):
            return False
        if operation.is_unconditional and not request.doubtful:
            request.floor = queue.last_number + 1
        if not queue.is_flowing:
            queue.scout = request
        queue.under_way[request] = None
        queue.last_sent = request
        return True

    def _waits_elsewhere(self, request: Change) -> bool:
        """True if a batch holds one of its streams, or it is not the next in the queue of one of its other streams."""
        own = request.operation.changed_stream
        others = request.operation.other_streams
        if any(own in batch or not batch.isdisjoint(others) for batch in self._batches):
            return True
        return not all(self._queues[stream].is_next(request) for stream in others)

    async def _search(self, queue: StreamQueue, search: Search) -> None:
        with search.scope:
            await self._recovery.settle(search.requests)
        if queue.search is search:
            queue.search = None
            self._advance(queue)
