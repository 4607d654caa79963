"""A group while the node runs: reading its stream, delivering events, and acks (docs/internals/protocol.md, 3.10).

Rule 1: a group is live or reads its stream. If it is live, it gets each event when it is written. If its buffer is
full, it reads the following events later, a page at a time, until it reaches the end and is live again. Real servers
wait for their pages, and buffer up to `live_buffer_size` new events meanwhile. Here, a page is there at once.
Rule 2: an event is in one place: in the backlog, or outstanding. It leaves the group when it is acked, skipped or
parked.
Rule 3: whenever there is room, the checkpoint is stored, more is read, and the backlog is handed out, in this order.
Rule 4: a fault can cut a connection while it is sent an event. Its consumer stays until the events are handed out,
because real servers queue the news that it has gone.
Rule 5: a restart, an election and an update make a new `Group`, which knows only its settings and its checkpoint. It
loses the events that servers lose then (docs/guides/persistent-subscriptions.md).
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf

from trio_extreme.embedded.groups.consumers import STRATEGIES, Consumer, Message, Pushed
from trio_extreme.embedded.groups.queues import Backlog, Outstanding
from trio_extreme.embedded.groups.streams import GroupStreams, Settings
from trio_extreme.embedded.groups.timings import Timings
from trio_extreme.embedded.storage.reading import StreamPage, read_forward, resolve
from trio_extreme.embedded.storage.records import LINK_TYPE, Record, Resolved
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

NakAction = schema.PersistentSubscriptionNakEvents.NakAction

_LARGEST_PAGE = 500
_DEFAULT_PAGE = 20
_PAGES_AT_ONCE = 100
"""Pages to read at a time. Only a stream with many expired events needs more, and continues at the next tick."""


class Group:
    """A group and its consumers. `clock` returns seconds, for deadlines and checkpoints."""

    def __init__(self, settings: Settings, streams: GroupStreams, clock: Callable[[], float]) -> None:
        self._store = streams.store
        self._version = version = streams.store.version
        self.settings = settings
        #: The node's name for it: `stream::group`.
        self.key = key_of(settings.event_stream_id, settings.subscription_group_name)
        self.consumers: list[Consumer] = []
        self.backlog = Backlog()
        self.outstanding = Outstanding(keeps_deadlines=version.keeps_deadlines)
        #: The highest event number that was delivered.
        self.last_number = -1
        #: The last stored checkpoint.
        self.last_checkpoint = 0 if version.checkpoints_first_unhandled else -1
        self.has_checkpoint = False
        #: The last event number that it read or was given.
        self.last_known = -1
        #: True if a replay that never ends has blocked all further replays.
        self.is_replay_stuck = False
        #: The number of events received live. Servers keep them in a buffer even after they are handled.
        self.taken = 0
        #: The number of deliveries since `began`.
        self.delivered = 0
        self.began = clock()
        self._streams = streams
        self._clock = clock
        self._stored_at = -inf
        # Consumers that left while events were handed out, and whether their connection was lost.
        self._left_meanwhile: list[tuple[Sequence[Consumer], bool]] = []
        self._handing_out = False
        self._strategy = STRATEGIES[settings.named_consumer_strategy]()
        self._page_size = (
            min(settings.read_batch_size, _LARGEST_PAGE) if settings.read_batch_size > 0 else _DEFAULT_PAGE
        )
        milliseconds = settings.message_timeout_milliseconds
        self._timeout = inf if milliseconds == 0 and version.waits_forever_for_0 else milliseconds / 1000
        checkpoint, start = streams.checkpoint(self.key), settings.start_from
        # Servers look at the parked stream only now, and only if there is a checkpoint. Afterwards they count what the
        # group parks and replays.
        self._parked = range(0) if checkpoint is None else streams.parked_numbers(self.key)
        #: True if it gets events as they are written.
        self.is_live = checkpoint is None and start < 0
        self._next = max(start, 0)
        self._drops_next = False
        if checkpoint is not None:
            self.last_checkpoint = self.last_number = checkpoint
            self.has_checkpoint = True
            self._drops_next = version.drops_first_read
            # Some servers store the first event that was not handled. It is delivered again.
            self._next = checkpoint if version.checkpoints_first_unhandled or self._drops_next else checkpoint + 1
        self._read()

    def __repr__(self) -> str:
        return f"<Group {self.key}: {len(self.consumers)} consumers, {len(self.outstanding)} outstanding>"

    @property
    def stream(self) -> str:
        return self.settings.event_stream_id

    @property
    def is_full(self) -> bool:
        most = self.settings.subscriber_max_count
        return most != 0 and most <= len(self.consumers)

    @property
    def status(self) -> str:
        """Its state in the servers' words."""
        return ("ReplayingParkedMessages, " if self.is_replay_stuck else "") + ("Live" if self.is_live else "Behind")

    @property
    def shown_checkpoint_time(self) -> int:
        """`checkpoint_after_time` as servers show it. They take 0 for the longest time, and cut that to 32 bits."""
        return self.settings.checkpoint_after_time or 2**31 - 1

    @property
    def shown_message_timeout(self) -> int:
        """The message timeout in milliseconds, as the page of the group shows it."""
        milliseconds = self.settings.message_timeout_milliseconds
        return -(2**31) if milliseconds == 0 and self._version.shows_negative_timeout else milliseconds

    @property
    def rate(self) -> float:
        """Deliveries per second."""
        seconds = self._clock() - self.began
        return self.delivered / seconds if seconds > 0 else 0.0

    @property
    def parked(self) -> int:
        """The number of parked events, without changes that clients have made to their stream since it was loaded."""
        return len(self._parked)

    # Consumers

    def join(self, consumer: Consumer) -> None:
        """Add a consumer. It gets events from the next `hand_out` on."""
        if self.settings.record_statistics:
            consumer.timings = Timings(self._clock)
        self.consumers.append(consumer)
        self._strategy.add(consumer)

    def leave(self, *consumers: Consumer, lost: bool = False) -> None:
        """Remove consumers that unsubscribed or whose connection was `lost`. Others get their events."""
        if self._handing_out:
            self._left_meanwhile.append((consumers, lost))
            return
        for consumer in consumers:
            self.consumers.remove(consumer)
            self._strategy.remove(consumer)
        held = [message for consumer in consumers for message in consumer.held.values()]
        for message in sorted(held, key=lambda held: held.number):
            if message.id in self.outstanding:
                if self._version.forgets_retries:
                    self._deliver_again(message._replace(retries=0))
                elif lost:
                    self._retry(message)
                else:
                    self._deliver_again(message)
        self.hand_out()

    def dismiss(self, consumer: Consumer) -> None:
        """Drop a consumer. Servers have one reason for all drops. Its events are delivered again when they are late."""
        self.consumers.remove(consumer)
        self._strategy.remove(consumer)
        consumer.client.reply(Command.SUBSCRIPTION_DROPPED, consumer.correlation)

    # Acks and naks

    def ack(self, ids: Iterable[bytes]) -> None:
        """Remove these events. Ids that are not outstanding are ignored."""
        for event_id in ids:
            self._release(event_id)
        self._continue()

    def nak(self, ids: Iterable[bytes], action: int, reason: str) -> None:
        """Park, retry or skip these events. Servers skip them for an unknown action too."""
        for event_id in ids:
            if event_id not in self.outstanding:
                continue
            if action in (NakAction.Retry, NakAction.Unknown):
                self._retry(self.outstanding[event_id])
            elif action == NakAction.Park:
                self._park(self.outstanding[event_id], f"Client explicitly NAK'ed message.\n{reason}")
            else:
                self._release(event_id)
        self._continue()

    def _retry(self, message: Message) -> None:
        """Deliver an event again, or park it if that was done too often."""
        most = self.settings.max_retry_count
        if message.retries < most:
            self._deliver_again(message)
        else:
            self._park(message, f"Reached retry count of {most}")

    def _park(self, message: Message, reason: str) -> None:
        self._streams.park(self.key, message, reason)
        self._parked = range(self._parked.start, self._streams.end_of_parked(self.key))
        self._release(message.id)

    def _deliver_again(self, message: Message) -> None:
        self._release(message.id)
        self.backlog.add_again(message._replace(retries=message.retries + 1))

    def _release(self, event_id: bytes) -> None:
        self.outstanding.pop(event_id)
        for consumer in self.consumers:
            consumer.release(event_id)

    def replay(self, stop_at: int | None = None) -> None:
        """Deliver parked events again, up to `stop_at`, a number of the parked stream.

        Afterwards exactly the events from `stop_at` on are parked, even those that an earlier replay has delivered.
        That ended with the version that can truncate parked events.
        """
        end = self._streams.end_of_parked(self.key)
        self.is_replay_stuck |= stop_at == 0 if end else self._version.stalls_after_empty_replay
        if self.is_replay_stuck or not end:
            return
        for resolved in self._streams.parked(self.key, stop_at):
            message = Message(resolved, is_replayed=True)
            if message.event is not None or not self._version.drops_dead_replays:
                self.backlog.add_again(message)
        first = end if stop_at is None else min(stop_at, end)
        if self._version.truncates_parked:
            first = max(first, self._streams.parked_numbers(self.key).start)
        self._streams.mark_replayed(self.key, first)
        self._parked = range(first, self._parked.stop)
        self.hand_out()

    def truncate_parked(self, stop_at: int | None) -> None:
        """Discard the parked events below `stop_at`, or all of them. Unlike a replay, this never parks one again."""
        parked = self._streams.parked_numbers(self.key)
        first = parked.stop if stop_at is None else min(stop_at, parked.stop)
        if first > parked.start:
            self._streams.mark_replayed(self.key, first)
            self._parked = range(first, parked.stop)

    # Time and new events

    def tick(self) -> None:
        """Retry late events and store a checkpoint. Called once a second."""
        for message in self.outstanding.pop_late(self._clock()):
            self._release(message.id)
            self._retry(message)
        self.hand_out()
        self._store_checkpoint(by_time=True)
        self._read()
        self.hand_out()

    def take(self, record: Record) -> None:
        """Accept an event that was written to the stream."""
        if record.number < self.settings.start_from:
            return
        # Servers note it even if the group is far behind.
        self.last_known = max(self.last_known, record.number)
        if not self.is_live:
            return
        if self.backlog.new >= self.settings.buffer_size:
            self.is_live, self._next = False, record.number
        else:
            self._add(record, live=True)
        self.hand_out()

    def _add(self, record: Record, *, live: bool = False) -> None:
        resolved = Resolved(record)
        if self.settings.resolve_link_tos:
            # Some servers treat a live link as dead if its stream has an @ in its name.
            is_suspect = live and self._version.loses_live_links and record.type == LINK_TYPE
            is_dead = is_suspect and record.event.data.count(b"@") > 1
            resolved = Resolved(record, is_followed=True) if is_dead else resolve(self._store, record)
        self.backlog.add(Message(resolved))
        self.last_known = max(self.last_known, record.number)
        self.taken += live

    def _read(self) -> None:
        """Read pages until the buffer is full or the stream ends."""
        for _ in range(_PAGES_AT_ONCE):
            has_room = self.settings.buffer_size - len(self.backlog) > self.settings.read_batch_size
            if self.is_live or not has_room:
                break
            page = self._read_page(self._next, self._page_size)
            records = page.records
            if self._drops_next:
                # Servers take it for the event of the checkpoint, even if that is gone or does not match the filter.
                # On `$all`, the events of an explicit transaction share its number.
                records = [record for record in records[1:] if record.number > self.last_checkpoint]
                self._drops_next = False
            for record in records:
                self._add(record)
            self.is_live, self._next = page.is_end, page.next

    def _read_page(self, start: int, count: int) -> StreamPage:
        return read_forward(self._store, self.stream, start, count)

    def _continue(self) -> None:
        self._store_checkpoint(by_time=False)
        self._read()
        self.hand_out()

    def hand_out(self) -> None:
        """Send events to the consumers that have room."""
        self._handing_out = True
        try:
            self.backlog.hand_out(self._push)
        finally:
            self._handing_out = False
        if self._left_meanwhile:
            consumers, lost = self._left_meanwhile.pop(0)
            self.leave(*consumers, lost=lost)

    def _push(self, message: Message) -> Pushed:
        pushed = self._strategy.push(message)
        if pushed is Pushed.SENT:
            self.delivered += 1
            self.outstanding.add(message, self._clock() + self._timeout)
            if not message.is_replayed:
                self.last_number = max(self.last_number, message.number)
        return pushed

    def _store_checkpoint(self, *, by_time: bool) -> None:
        """Store a checkpoint if one is due: after enough events, and in a tick also after enough time."""
        wanted, interval = self.settings.checkpoint_max_count, self.settings.checkpoint_after_time / 1000
        has_timer = interval or self._version.checkpoints_at_once_for_0
        if by_time and has_timer and self._clock() - self._stored_at >= interval:
            wanted = min(wanted, self.settings.checkpoint_min_count)
        checkpoint = self._take_checkpoint(max(wanted, 1))
        if checkpoint is not None:
            self.last_checkpoint, self._stored_at = checkpoint, self._clock()
            self.has_checkpoint = True
            self._streams.write_checkpoint(self.key, checkpoint)

    def _take_checkpoint(self, wanted: int) -> int | None:
        """Return the checkpoint to store, or None if fewer events than `wanted` were handled since the last one."""
        # An upper bound that is cheaper than finding the checkpoint.
        if self.last_number - self.last_checkpoint < wanted:
            return None
        checkpoint = self._find_checkpoint()
        return checkpoint if checkpoint - self.last_checkpoint >= wanted else None

    def _lowest_unhandled(self) -> int | None:
        numbers = (self.outstanding.lowest(), self.backlog.lowest())
        return min((number for number in numbers if number is not None), default=None)

    def _find_checkpoint(self) -> int:
        """Return the last event that was handled with all before it. Some servers use the first that was not."""
        lowest = self._lowest_unhandled()
        if lowest is None or lowest > self.last_number:
            return self.last_number
        return lowest if self._version.checkpoints_first_unhandled else lowest - 1


def key_of(stream: str, group: str) -> str:
    """Return the node's name for a group."""
    return f"{stream}::{group}"
