"""Finds the projections whose input has lost events. On another server, they come to other results."""

from collections.abc import Callable, Sequence

from trio_extreme.copying.calls import run_concurrently
from trio_extreme.copying.links import parse_link
from trio_extreme.copying.projections.emitted import is_emitted
from trio_extreme.copying.projections.projections import Projection, read_projections
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.copying.reading.system_streams import is_programs_own
from trio_extreme.copying.selection import is_soft_delete, is_tombstone, parse_metadata
from trio_extreme.copying.state.stream_lists import name_some
from trio_extreme.errors import AccessDenied, StreamDeleted
from trio_extreme.model.events import LINK_TYPE, Event
from trio_extreme.model.metadata import is_metastream, metastream, stream_of


async def warn_of_lost_input(source: Source, notice: Callable[[str], object], *, copies_emitted: bool) -> None:
    """Name each projection that cannot do the same on a target, with the ways out."""
    try:
        projections = await read_projections(source)
    except AccessDenied as error:
        notice(f"projections whose input has lost events cannot be listed: {error}")
        return
    for projection, streams in (await find_lost_input(source, projections)).items():
        effect = "reach a different state"
        ways = "start its query from the old state in $init"
        # With another query on the target, a cut-over would list an update.
        ways += ", on the source too" * isinstance(source, Server)
        if projection.emits and not copies_emitted:
            effect = f"emit fewer events and {effect}"
            ways = f"keep its streams with --emitted and do not run it on the target; or {ways}"
        # A backup cannot be checked.
        shown = ", which --check shows" if isinstance(source, Server) else ""
        notice(
            f"{projection} reads {name_some(streams)}, where events are truncated, expired or deleted. On the target "
            f"it can {effect}{shown}. Accept that; or {ways}"
        )


async def find_lost_input(source: Source, projections: Sequence[Projection]) -> dict[Projection, list[str]]:
    """Return the projections that read streams with hidden or removed events, with those streams. It reads the log."""
    if not projections:
        return {}
    suspects: set[str] = set()
    linked: dict[Projection, set[int]] = {projection: set() for projection in projections}
    async for page in source.log():
        suspects.update(stream_of(event.stream) for event in page if _may_hide(event))
        for event in page:
            if event.type == LINK_TYPE and is_programs_own(event.stream) and (link := parse_link(event.data)):
                for projection in (one for one in projections if one.reads(event.stream)):
                    linked[projection].add(hash(link[0]))
    lost: dict[Projection, list[str]] = {projection: [] for projection in projections}

    async def examine(stream: str) -> None:
        readers = [one for one in projections if one.reads(stream) or hash(stream) in linked[one]]
        if readers and await _has_lost_events(source, stream):
            for reader in readers:
                lost[reader].append(stream)

    await run_concurrently(examine, suspects)
    return {projection: sorted(streams) for projection, streams in lost.items() if streams}


def _may_hide(event: Event) -> bool:
    """Return whether an event deletes or limits a stream of programs, or replaces metadata that may have."""
    if not is_programs_own(stream_of(event.stream)):
        return False
    if not is_metastream(event.stream):
        return is_tombstone(event)
    metadata = parse_metadata(event)
    return bool(event.number or metadata.truncate_before or metadata.max_count or metadata.max_age)


async def _has_lost_events(source: Source, stream: str) -> bool:
    try:
        metadata = await source.last_event(metastream(stream))
    except StreamDeleted:
        return True
    first = await source.first_event(stream)
    if first is None:
        return is_soft_delete(metadata) or await source.last_number(stream) is not None
    if is_emitted(first):
        # The target emits it from the beginning.
        return False
    return first.number > 0 or await source.lost_before(stream, parse_metadata(metadata)) > 0
