"""Compares what the projections of two servers have made: states, emitted streams, and the rights on those.

A query that asks for the time or for random numbers gives other results at each run. If such a projection has had the
same input, its differences prove nothing, and are only named. With lost input they count, except for times themselves
and for values that may be random.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from trio_extreme.admin.details import ProjectionDetails
from trio_extreme.copying.links import follow_link
from trio_extreme.copying.projections.emitted import is_emitted
from trio_extreme.copying.projections.emitted_truncation import find_truncation
from trio_extreme.copying.projections.inputs import find_lost_input
from trio_extreme.copying.projections.projections import (
    DEFINITIONS,
    Projection,
    find_emitter,
    read_projections,
    wait_for_projections,
)
from trio_extreme.copying.reading.servers import Server
from trio_extreme.copying.selection import Selection, parse_metadata
from trio_extreme.copying.shortfalls import Shortfall
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.state.stream_lists import EMITTED, FEW, name_some, names_in
from trio_extreme.copying.verification.comparing import Backwards
from trio_extreme.copying.verification.values import differ_only_in_times, parse
from trio_extreme.copying.writing.restrictions import rules_of
from trio_extreme.errors import AccessDenied, StreamDeleted, TrioExtremeError
from trio_extreme.model.events import LINK_TYPE, Event
from trio_extreme.model.metadata import SETTINGS, is_metastream, metastream

_CUT_OVER = "repeat the cut-over"


def _sets_readers(event: Event) -> bool:
    is_of_programs = is_metastream(event.stream) and not event.stream.startswith("$$$")
    return (is_of_programs or event.stream == SETTINGS) and b'"$r"' in event.data


class OutputComparison:
    """Collects the first difference of each stream in `found`. Call `compare_projections` first."""

    def __init__(self, pair: Pair, selection: Selection, notice: Callable[[str], object]) -> None:
        assert isinstance(pair.source, Server)
        self.found: dict[str, str] = {}
        self._pair = pair
        self._source = pair.source
        self._target = pair.target
        self._has_same_input = not str(selection) and not pair.has_other_sources
        self._notice = notice
        self._ours: Sequence[Projection] = ()
        self._theirs: Sequence[Projection] = ()
        # True if the projections that both servers have are known to have caught up, or to be stopped.
        self._is_at_rest = False
        # The names of the projections that give other results at each run.
        self._varying: set[str] = set()
        self._lost_input: set[str] | None = None
        self._searching = trio.Lock()
        # Some of the streams that each sentence is about.
        self._uncompared: dict[str, list[str]] = {}
        self._has_rights = False

    # --- projections

    async def compare_projections(self) -> None:
        """Wait for the projections of both servers, and compare their states."""
        remaining: list[Projection] = []
        try:
            originals = await read_projections(self._source)
            self._theirs = await read_projections(self._target)
            self._ours = originals
            # The comparison of the definitions names all others.
            names = {one.name for one in self._theirs if not one.is_engine_2}
            remaining = [one for one in self._ours if one.name in names and not one.is_engine_2]
            if not self._has_same_input:
                for projection in remaining:
                    self._notice(f"{projection} is not compared: it has other input on the target")
                return
            ours = await wait_for_projections(self._source) if remaining else {}
            theirs = await wait_for_projections(self._target) if remaining else {}
            await self._find_varying()
            self._is_at_rest = True
            for projection in remaining.copy():
                await self._compare_projection(projection, ours.get(projection.name), theirs.get(projection.name))
                remaining.remove(projection)
        except TrioExtremeError as error:
            rest = ", ".join(repr(one.name) for one in remaining)
            problem = f"projections are not compared{f' ({rest})' if rest else ''}: {error}"
            self._notice(Shortfall(f"{problem}; correct that, and repeat the check"))

    async def _find_varying(self) -> None:
        """Find the projections that use the clock or chance, or read what such a one may have emitted, or its ids."""
        self._varying = {one.name for one in self._ours if one.uses_clock or one.uses_chance}
        is_passed_on = any(one.emits and one.name in self._varying for one in self._ours)
        readers = [one for one in self._ours if is_passed_on or "eventId" in one.query]
        if readers:
            async for page in self._target.pages(EMITTED):
                self._varying.update(one.name for one in readers if any(map(one.reads, names_in(page))))

    async def _compare_projection(
        self, projection: Projection, ours: ProjectionDetails | None, theirs: ProjectionDetails | None
    ) -> None:
        name = projection.name
        has_emitted = any(entry.emitted for entry in self._pair.entries)
        if ours is None or not ours.is_running:
            self._notice(f"the state of {projection} is not compared: it does not run on the source")
        elif theirs is not None and theirs.is_faulted and not has_emitted:
            self.found[DEFINITIONS + name] = f"{projection} is faulted on the target: {' '.join(theirs.reason.split())}"
        elif theirs is None or not theirs.is_running:
            self._notice(f"the state of {projection} is not compared: it does not run on the target")
        elif projection.is_partitioned:
            self._notice(f"the states of {projection} are not compared: it has partitions")
        else:
            await self._compare_state(projection)

    async def _compare_state(self, projection: Projection) -> None:
        states = []
        for side in (self._source, self._target):
            async with side.open_admin() as admin:
                state = await admin.projection_state(projection.name)
            # gRPC cannot tell an empty state from none.
            states.append({} if state is None else state)
        if states[0] == states[1]:
            return
        reason = self._why_values_may_differ([projection], *states) or await self._why_results_may_differ([projection])
        if reason:
            self._notice(f"the state of {projection} is not fully compared: {reason}")
        else:
            self.found[DEFINITIONS + projection.name] = f"{projection} has another state on the target"

    def _why_values_may_differ(self, projections: Sequence[Projection], ours: object, theirs: object) -> str:
        """Return why two values may differ whatever the input was, or nothing."""
        if any(one.uses_chance for one in projections):
            return "the query uses random numbers"
        # If the projection is gone, nothing says that it did not ask for the time.
        may_vary = not projections or any(one.name in self._varying for one in projections)
        if may_vary and differ_only_in_times(ours, theirs):
            return "times differ at each run"
        return ""

    async def _why_results_may_differ(self, projections: Sequence[Projection]) -> str:
        """Return why these projections may have come to other results after an intact move, or nothing."""
        if any(one.name in self._varying for one in projections):
            reason = "the query gives different results on each run"
        elif not self._pair.is_ordered:
            reason = "the copy did not keep the order of the input"
        else:
            return ""
        async with self._searching:
            if self._lost_input is None:
                self._lost_input = {one.name for one in await find_lost_input(self._source, self._ours)}
        return "" if any(one.name in self._lost_input for one in projections) else reason

    # --- streams

    async def compare(self, stream: str) -> None:
        """Compare an emitted stream."""
        ours = await self._source.is_hard_deleted(stream)
        theirs = await self._target.is_hard_deleted(stream)
        if ours != theirs:
            self.found[stream] = f"it is hard-deleted on the {'source' if ours else 'target'} only"
        if ours or theirs:
            return
        if text := await self._describe_missing(stream):
            self.found[stream] = text
            return
        emitters = await self._find_emitters(stream)
        await self.compare_restrictions(stream, is_expected=True)
        if emitters is None or stream in self.found:
            return
        if not self._is_at_rest:
            self._leave_out(stream, "the projection that emits them is not compared")
        elif text := await self._compare_events(stream, emitters):
            if reason := await self._why_results_may_differ(emitters):
                self._leave_out(stream, reason)
            else:
                self.found[stream] = text

    async def compare_restrictions(self, stream: str, *, is_expected: bool = False) -> None:
        """Compare the rights and limits of a left-out stream, if the target has it or is expected to."""
        try:
            with suppress(StreamDeleted):
                if not is_expected and await self._target.last_number(stream) is None:
                    return
                original = await self._source.last_event(metastream(stream))
                if rules_of(stream, original) != rules_of(stream, await self._target.last_event(metastream(stream))):
                    self.found[stream] = f"its rights or limits differ; {_CUT_OVER}"
                # Events expire all the time, and the cut-over that copied the limit has hidden those until then.
                elif parse_metadata(original).max_age is None and (
                    hidden := await find_truncation(self._pair, stream, original, is_final=True)
                ):
                    self.found[stream] = f"event {hidden - 1} of the target is hidden on the source; {_CUT_OVER}"
        except AccessDenied:
            self._leave_out(stream, "access is denied")

    def note_rights(self, page: Sequence[Event]) -> None:
        """Note whether this page of the source's log says who may read a stream of programs."""
        self._has_rights = self._has_rights or any(map(_sets_readers, page))

    async def name_uncompared(self) -> None:
        """Say what could not be compared."""
        if (
            self._has_rights
            and await self._source.guards_link_targets()
            and not await self._target.guards_link_targets()
        ):
            self._notice(
                "what links show is not compared: the source checks permissions on the event that a link points to, "
                "and the target may not; restrict streams of links, such as $ce-order, on the source and repeat the "
                "cut-over"
            )
        for reason, streams in self._uncompared.items():
            self._notice(f"the events of {name_some(sorted(streams))} are not fully compared: {reason}")

    def _leave_out(self, stream: str, reason: str) -> None:
        streams = self._uncompared.setdefault(reason, [])
        if len(streams) <= FEW and stream not in streams:
            streams.append(stream)

    async def _describe_missing(self, stream: str) -> str:
        """Return a sentence if the source shows events of an emitted stream, and the target has never had it."""
        last = await self._source.read(stream, None, 1, backwards=True)
        if not last or await self._target.last_number(stream) is not None:
            return ""
        projection = find_emitter(self._ours, last[0])
        if projection is None:
            return "it is missing on the target, where no projection writes it; copy to an empty server with --emitted"
        if not projection.is_enabled:
            return f"it is missing on the target, because {projection} is stopped; the cut-over names your choices"
        return f"it is missing on the target, where {projection} has not emitted it"

    async def _find_emitters(self, stream: str) -> list[Projection] | None:
        """Return the projection that has written a stream, if any, or None if neither side shows an event of it."""
        last = [await side.read(stream, None, 1, backwards=True) for side in (self._source, self._target)]
        if not any(last):
            return None
        sides = zip(last, (self._ours, self._theirs), strict=True)
        return [one for events, known in sides for event in events if (one := find_emitter(known, event))][:1]

    async def _compare_events(self, stream: str, emitters: Sequence[Projection]) -> str:
        """Compare from the end, because a reset shifts the numbers."""
        originals = Backwards(self._source, stream)
        copies = Backwards(self._target, stream)
        # Each server counts the age from the time at which it emitted an event.
        expires = parse_metadata(await self._source.last_event(metastream(stream))).max_age is not None
        while event := await originals.take():
            copy = await copies.take()
            if copy is None:
                is_expired = expires and self._pair.opposite is not None
                return "" if is_expired else f"event {event.number} is not emitted on the target"
            if not await self._are_alike(stream, emitters, event, copy):
                return f"event {event.number} differs from event {copy.number}, which the target has in its place"
        extra = await copies.take()
        return "" if extra is None or expires else f"event {extra.number} of the target is not on the source"

    async def _are_alike(self, stream: str, emitters: Sequence[Projection], event: Event, copy: Event) -> bool:
        if event.type == copy.type == LINK_TYPE:
            one = await follow_link(self._source, event)
            other = await follow_link(self._target, copy)
            if one is None or other is None:
                return one is other
            if not is_emitted(one):
                return (one.stream, one.id_bytes) == (other.stream, other.id_bytes)
            if one.stream != other.stream:
                return False
            event = one
            copy = other
        if event.type != copy.type:
            return False
        if event.data == copy.data or (ours := parse(event.data)) == (theirs := parse(copy.data)):
            return True
        if reason := self._why_values_may_differ(emitters, ours, theirs):
            self._leave_out(stream, reason)
        return bool(reason)
