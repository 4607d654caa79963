"""Finds where to truncate a projection's output on the target, so that events deleted on the source do not reappear.

Emitted streams are not copied: the target's projection emits them again, including events that the source hides because
they were truncated, deleted or have expired. The source's `$tb` cannot be reused, because numbers, ids and times differ
between the servers. But each emitted event names the event that caused it (`$causedBy`), and a copy keeps the id of
that cause. So the target is truncated before the first event whose cause also has a visible event on the source.

For example, events A, B and C have each caused one emitted event:

    cause   on the source        on the target
    A       number 5, hidden     number 0, to be hidden
    B       number 6, visible    number 1
    C       number 7, visible    number 2

The source has `$tb` 6, and the target needs `$tb` 1.

This file only reads. `writing/restrictions.py` writes the result at the cut-over, and `verification/outputs.py` uses it
to check a copy.
"""

from collections import Counter
from contextlib import suppress

from trio_extreme.copying.links import follow_link
from trio_extreme.copying.projections.emitted import is_emitted, read_tag
from trio_extreme.copying.reading.servers import Source
from trio_extreme.copying.selection import is_soft_delete, parse_metadata
from trio_extreme.copying.state.pair import Pair
from trio_extreme.errors import StreamDeleted
from trio_extreme.model.events import Event
from trio_extreme.model.metadata import is_metastream, metastream
from trio_extreme.model.values import MAX_NUMBER, Position, is_integer


async def find_truncation(pair: Pair, stream: str, metadata: Event | None, *, is_final: bool) -> int:
    """Return the `$tb` that a projection's stream needs on the target, or 0 if it shows nothing that the source hides.

    `metadata` is the source's. `is_final` says that the target's projection has handled the source's events, and no
    others. Without that, nothing is hidden unless an event of the source is recognised.
    """
    source = pair.source
    target = pair.target
    first = await target.first_event(stream)
    last = await target.last_number(stream)
    if first is None or last is None or not is_emitted(first):
        return 0
    shown = await _shown_numbers(source, stream, metadata)
    if shown is None:
        return 0
    hidden = await _find_first_shown(pair, stream, shown) if shown else None
    if hidden is None:
        hidden = last + 1 if is_final else 0
    if hidden <= first.number:
        return 0
    cause = await _find_cause(target, stream, hidden - 1)
    if cause is None or is_emitted(cause) or is_metastream(cause.stream):
        # Such a cause has a new id, so the source may show its event all the same. Keep as many as the source shows.
        hidden = min(hidden, last + 1 - len(shown))
    elif not await is_from_source(pair, cause):
        return 0
    return hidden if hidden > first.number else 0


async def is_from_source(pair: Pair, event: Event) -> bool:
    """Return whether the source has used the number of an event of the target, even if it hides that."""
    last = await pair.source.last_number(event.stream)
    if last is not None:
        return last >= (await pair.numbers.find_original(event.stream, event.number) or 0)
    with suppress(StreamDeleted):
        return is_soft_delete(await pair.source.last_event(metastream(event.stream)))
    return True


async def _shown_numbers(source: Source, stream: str, metadata: Event | None) -> range | None:
    """Return the numbers that a stream shows, or None if it hides nothing."""
    if is_soft_delete(metadata):
        return range(0)
    first = await source.first_event(stream)
    last = await source.last_number(stream)
    if last is None:
        return None
    # A backup shows events that have expired since it was made.
    start = last + 1 if first is None else max(first.number, await source.lost_before(stream, parse_metadata(metadata)))
    return range(start, last + 1) if start else None


async def _find_first_shown(pair: Pair, stream: str, shown: range) -> int | None:
    """Return the number of the target's first event whose cause is also that of an event which the source shows."""
    causes: Counter[int] = Counter()
    # If both have the same order, the first page is nearly always enough.
    tries_first_page = pair.is_ordered
    async for page in pair.source.pages(stream, shown.start):
        causes.update(hash(cause) for cause in map(_cause_of, page) if cause)
        if tries_first_page and page[-1].number < shown[-1] and len(causes) > 1:
            tries_first_page = False
            # The next page may have more events with the last cause.
            complete = causes.copy()
            del complete[hash(_cause_of(page[-1]))]
            if (found := await _find_caused(pair.target, stream, complete)) is not None:
                return found
    return await _find_caused(pair.target, stream, causes)


async def _find_caused(target: Source, stream: str, causes: Counter[int]) -> int | None:
    """Return the first number with one of these causes. Of more events than a cause counts, the first are skipped."""
    found: list[int] = []
    wanted = None
    async for page in target.pages(stream):
        for event in page:
            cause = hash(_cause_of(event))
            if cause == wanted or (wanted is None and cause in causes):
                wanted = cause
                found.append(event.number)
            elif wanted is not None:
                return found[-causes[wanted] :][0]
    return None if wanted is None else found[-causes[wanted] :][0]


def _cause_of(event: Event) -> str:
    return str(read_tag(event).get("$causedBy", ""))


async def _find_cause(target: Source, stream: str, number: int) -> Event | None:
    """Return the input event that caused this emitted event, using its `$s` or `$c`/`$p` metadata."""
    event = await target.event(stream, number)
    if event is None:
        return None
    tag = read_tag(event)
    inputs: list[Event | None] = []
    if isinstance(numbers := tag.get("$s"), dict):
        inputs += [await target.event(name, at) for name, at in numbers.items() if is_integer(at, 0, MAX_NUMBER - 2)]
    if all(is_integer(tag.get(key), 0, MAX_NUMBER) for key in ("$c", "$p")):
        inputs.append(await target.event_at(Position(tag["$c"], tag["$p"])))
    causes = [await follow_link(target, one) for one in inputs if one is not None]
    return next((one for one in causes if one is not None and str(one.id) == _cause_of(event)), None)
