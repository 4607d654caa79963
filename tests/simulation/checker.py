"""The checks after every run, whatever broke in it.

Writes: an acknowledged event is stored once, at its number. An event that failed or was never sent is not stored. An
event with an unknown outcome is stored once and whole, or not at all. Nothing else is stored. Scavenged events
count as stored.

Catch-up consumers received each event once, in order, as it is stored, and missed none that could be read all the time.
`CaughtUp` never comes twice in a row. With a filter, everything before a `Checkpoint` came before it.

Live consumers may miss only events that could not be read all the time. In a stream, a gap was reported there.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise

import trio

from tests.sessions.scenario import client_tasks
from tests.simulation.consumers import Consumer, Noticed, Period, Seen
from tests.simulation.ledger import Call, Ledger, summarize
from tests.simulation.oracle import Offset, Oracle
from tests.simulation.subscribers import CatchUp
from tests.simulation.trace import Trace
from trio_extreme import NO_STREAM, DeleteResult, WriteResult
from trio_extreme.embedded import Node
from trio_extreme.embedded.storage.records import Record
from trio_extreme.model.notices import CaughtUp, Checkpoint, Reconnected, StreamMissing

_MOST_NAMED = 5


def check_everything(ledger: Ledger, consumers: Iterable[Consumer], oracle: Oracle, trace: Trace) -> None:
    """Add the problems that can be found at the end of a run to the trace."""
    for problem in (*check_appends(ledger, oracle), *check_deletes(ledger, oracle)):
        trace.problem(problem)
    for consumer in consumers:
        for problem in check_consumer(consumer, oracle):
            trace.problem(f"{consumer!r} {problem}")


def check_appends(ledger: Ledger, oracle: Oracle) -> Iterator[str]:
    where: dict[bytes, list[Record]] = {}
    for record in oracle.log():
        where.setdefault(record.id, []).append(record)
    wanted: dict[tuple[bytes, ...], list[Call]] = {}
    for call in ledger.calls:
        if call.verb == "append":
            wanted.setdefault(call.ids, []).append(call)
    for ids, calls in wanted.items():
        # The same events may have been appended by several calls, one after another.
        copies = [where.pop(event_id, []) for event_id in ids]
        if calls[-1].expected == NO_STREAM and ids and ledger.was_overtaken(ids[0]):
            # A request that stayed in the network until its stream was soft-deleted is written too. No client can
            # prevent that (docs/reference/retries.md).
            copies = [records[:1] for records in copies]
        yield from _check_batch(calls, copies, oracle)
    yield from _check_unknown_events(where)


def _check_batch(calls: list[Call], copies: list[list[Record]], oracle: Oracle) -> Iterator[str]:
    call = calls[-1]
    if any(len(records) > 1 for records in copies):
        yield f"written twice: {call}: {copies}"
        return
    found = [records[0] for records in copies if records]
    if found and not _is_whole(call, found):
        yield f"written in part, or apart: {call}: {found}"
    for one in calls:
        if isinstance(one.reported, WriteResult):
            yield from _check_result(one, one.reported, found, oracle)
    if found and all(one.verdict == "not done" for one in calls):
        yield f"written, though the caller was told that it was not: {call}: {summarize(call.reported)}, {found}"


def _is_whole(call: Call, found: list[Record]) -> bool:
    first = found[0].number
    wanted = [(call.stream, first + index) for index in range(len(call.ids))]
    return [(record.stream, record.number) for record in found] == wanted


def _check_result(call: Call, reported: WriteResult, found: list[Record], oracle: Oracle) -> Iterator[str]:
    if reported.last - reported.first + 1 != len(call.ids):
        yield f"acknowledged with a wrong number of events: {call}: {reported}"
    elif call.ids and (not found or (found[0].stream, found[0].number) != (call.stream, reported.first)):
        yield f"acknowledged and not there: {call}: {reported}, {found}"
    elif found and reported.position is not None and reported.position.commit not in oracle.ends(found[-1]):
        yield f"acknowledged with a wrong position: {call}: {reported}, {found[-1]}"
    if call.expected >= 0 and reported.first != call.expected + 1:
        yield f"acknowledged after another number than was expected: {call}: {reported}"


def _check_unknown_events(where: dict[bytes, list[Record]]) -> Iterator[str]:
    """Other events are only the default ACL, and those that the node writes for deletes, groups and scavenges."""
    for records in where.values():
        is_own = records[0].stream.startswith(("$persistent", "$scavenge", "$settings"))
        if records[0].type not in ("$metadata", "$streamDeleted") and not is_own:
            yield f"nobody appended {records}"


def check_deletes(ledger: Ledger, oracle: Oracle) -> Iterator[str]:
    """Yield problems with deletes.

    Each deletion on the log was requested, and each acknowledged one is there. Metadata that trims a stream was
    appended, and a deleted stream comes back only through an append.
    """
    positions = {record.position for record in oracle.log()}
    for call in ledger.calls:
        if isinstance(call.reported, DeleteResult) and call.reported.position is None:
            if call.verb == "delete" and not oracle.may_find_nothing:
                yield f"acknowledged as if there had been nothing to delete: {call}"
        elif isinstance(call.reported, DeleteResult) and call.reported.position is not None:
            if call.reported.position.commit not in positions:
                yield f"acknowledged and not there: {call}: {call.reported}"
            positions.discard(call.reported.position.commit)


def check_consumer(consumer: Consumer, oracle: Oracle) -> Iterator[str]:
    """Yield problems with the events that one consumer received."""
    stored = {event.offset: event.id for event in consumer.stored()}
    lasting = [event.offset for event in consumer.stored() if event.lasting]
    for period in consumer.periods:
        yield from _check_events(period, stored)
        yield from _check_notices(consumer, period)
        yield from _check_checkpoints(period, lasting)
        if missing := consumer.missing(period):
            yield f"never came: {_some(missing)}"
    if oracle.is_hard_deleted(consumer.stream) and consumer.expects_stream_deleted:
        yield "got no StreamDeleted"
    if isinstance(consumer, CatchUp):
        yield from _check_in_time(consumer)


def _check_events(period: Period, stored: dict[Offset, bytes]) -> Iterator[str]:
    seen = period.seen
    if wrong := [entry.offset for entry in seen if stored.get(entry.offset) != entry.id]:
        yield f"saw what is not there: {_some(wrong)}"
    if wrong := [after.offset for before, after in pairwise(seen) if after.offset <= before.offset]:
        yield f"saw twice, or out of order: {_some(wrong)}"
    if wrong := [entry.offset for entry in seen if entry.offset < period.first_allowed]:
        yield f"saw what was before its start: {_some(wrong)}"


def _check_notices(consumer: Consumer, period: Period) -> Iterator[str]:
    notices = [entry.notice if isinstance(entry, Noticed) else None for entry in period.history]
    if any(isinstance(before, CaughtUp) and isinstance(after, CaughtUp) for before, after in pairwise(notices)):
        yield "caught up twice in a row"
    if isinstance(consumer, CatchUp):
        if Reconnected(gap_possible=True) in notices:
            yield "catches up, and was told of a possible gap"
        if consumer.wants_notices and period.error is None and not _is_caught_up(period):
            yield "has all events, but got no CaughtUp"


def _check_checkpoints(period: Period, lasting: list[Offset]) -> Iterator[str]:
    """Each `Checkpoint` must follow all matching events before it, and never go backwards."""
    seen: list[Offset] = []
    for entry in period.history:
        if isinstance(entry, Seen):
            seen.append(entry.offset)
        elif isinstance(entry.notice, Checkpoint):
            reported = entry.notice.position
            before = {offset for offset in lasting if period.first_wanted <= offset < reported}
            if missing := sorted(before - set(seen)):
                yield f"got the checkpoint {reported}, and had not seen {_some(missing)}"
            if seen and reported <= seen[-1]:
                yield f"got the checkpoint {reported} after {seen[-1]}"


def _is_caught_up(period: Period) -> bool:
    """Return whether `CaughtUp` came after the consumer last fell behind."""
    reported = False
    for entry in period.history:
        if isinstance(entry, Noticed):
            reported = isinstance(entry.notice, CaughtUp) or (
                reported and isinstance(entry.notice, StreamMissing | Checkpoint)
            )
    return reported


def _check_in_time(consumer: CatchUp) -> Iterator[str]:
    """Yield events that were missing after the last fault and came too late. The consumer's own pauses do not count."""
    came = [entry.time for period in consumer.periods for entry in period.seen if entry.offset in consumer.due]
    if came:
        since = consumer.client.recovers_from
        took = max(came) - since - consumer.busy(since, max(came))
        if took > consumer.client.bound:
            yield f"had caught up only {took:.3f} s after the last fault; the bound is {consumer.client.bound:g} s"


async def check_nothing_is_left(node: Node, trace: Trace) -> None:
    """After all connections are closed, the client must have no task and the node no connection."""
    if left := client_tasks():
        trace.problem(f"tasks are left: {left}")
    # If the network was silent, the node finds out by its heartbeats.
    await trio.sleep(5)
    if node._connections:
        trace.problem(f"the node has still {node!r}")


def _some(offsets: Iterable[object]) -> str:
    texts = [str(offset) for offset in offsets]
    more = f", and {len(texts) - _MOST_NAMED} more" if len(texts) > _MOST_NAMED else ""
    return ", ".join(texts[:_MOST_NAMED]) + more
