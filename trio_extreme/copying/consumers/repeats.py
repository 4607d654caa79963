"""Warns the operator of consumers that can receive a projection's events twice after a migration.

The target's projections emit their events again, with other ids, numbers and positions. That affects listeners and
persistent subscriptions that get such events through `$all` or through links, and streams that have links to them.
"""

import json
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress

from trio_extreme.copying.consumers.parked_events import leads_elsewhere
from trio_extreme.copying.groups import Group, read_groups
from trio_extreme.copying.links import parse_link
from trio_extreme.copying.projections.orphans import restarts_consumers
from trio_extreme.copying.reading.servers import Server
from trio_extreme.copying.reading.system_streams import is_programs_own, is_projected
from trio_extreme.copying.selection import Changes
from trio_extreme.copying.shortfalls import Shortfall
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.state.stream_lists import (
    EMITTED,
    FEW,
    LINKING,
    LeftOutNames,
    NamedStreams,
    name_some,
    read_list,
)
from trio_extreme.copying.verification.links import has_wrong_link
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.advice import REPEATS_SIDE_EFFECTS
from trio_extreme.model.events import LINK_TYPE, Event, NewEvent
from trio_extreme.model.values import ALL

_AGAIN = (
    "can get the events of {} a second time, because the target's projection emits them again with new ids; "
    "make it ignore them, or recognise them by $causedBy in their metadata, or rebuild its read model. "
    f"{REPEATS_SIDE_EFFECTS}"
)
_ELSEWHERE = "which can lead to other events on the target, where a projection writes them again"


class LinkingStreams(NamedStreams):
    """The copied streams that have links into streams of projections."""

    def __init__(self, target: Server, notice: Callable[[str], object]) -> None:
        sentence = f"stream {{!r}} has links into stream {{!r}}, {_ELSEWHERE}; compare them, and write new links"
        super().__init__(target, LINKING, sentence, notice)
        self._hashes: set[int] = set()

    async def note(self, streams: Iterable[Changes], emitted: Container[str]) -> None:
        """List the streams among these that have such links. Parked events are left to `warn_groups`."""
        for changes in streams:
            if is_programs_own(changes.stream):
                for name in _linked_streams(changes.events):
                    if (name in emitted or is_projected(name)) and hash((changes.stream, name)) not in self._hashes:
                        self._hashes.add(hash((changes.stream, name)))
                        await self.add(json.dumps([changes.stream, name]))

    async def verify(self, pair: Pair) -> None:
        """Give a `Shortfall` for each listed stream whose links do not lead to the same events on the target."""
        for stream, linked in map(json.loads, sorted(await read_list(pair.target, LINKING))):
            if await has_wrong_link(pair, stream, linked):
                self._notice(
                    Shortfall(
                        f"links of stream {stream!r} lead to other events of stream {linked!r} on the target, or to "
                        "none; repeat this when its projection has caught up, and otherwise write new links there"
                    )
                )

    def _describe(self, stream: str) -> str:
        return self._sentence.format(*json.loads(stream))


async def warn_listener(pair: Pair, stream: str, checkpoint: str, notice: Callable[[str], object]) -> None:
    """Say so if the listener with this checkpoint, of `$all` or of a projected stream, gets emitted events."""
    if streams := await _find_emitted(pair, stream, lambda _: True):
        notice(f"{checkpoint}: its listener {_AGAIN.format(name_some(streams))}")


async def warn_groups(pair: Pair, notice: Callable[[str], object]) -> None:
    """Name the groups that get emitted events through `$all` or links, and those that have parked some."""
    if not await _has_left_out(pair):
        return
    for group in (await read_groups(pair.source)).values():
        if group.stream.startswith("$") and (streams := await _find_emitted(pair, group.stream, _chooser(group))):
            notice(f"{group} {_AGAIN.format(name_some(streams))}")
        if await restarts_consumers(pair, group.stream):
            continue
        if streams := await _find_emitted(pair, group.own_stream("parked"), lambda _: True):
            text = (
                f"{group} has parked links into {name_some(streams)}, {_ELSEWHERE}; "
                "replay them on the source, and repeat the cut-over"
            )
            notice(Shortfall(text) if await leads_elsewhere(pair, group.own_stream("parked")) else text)


def _chooser(group: Group) -> Callable[[str], bool]:
    """Return a function that says whether a group may get events of a stream."""
    if group.filter and group.filter.by == "stream":
        # The server has accepted a regular expression that Python may not understand.
        with suppress(InvalidArgument):
            return group.filter.chooser()
    return lambda _: True


async def _has_left_out(pair: Pair) -> bool:
    is_copied = any(entry.emitted for entry in pair.entries)
    return not is_copied and await pair.target.last_event(EMITTED) is not None


async def _find_emitted(pair: Pair, stream: str, matches: Callable[[str], bool]) -> list[str]:
    """Return some of the left-out emitted streams whose events are in `$all`, or in a stream of links."""
    if not await _has_left_out(pair):
        return []
    linked = None
    if stream != ALL:
        linked = {hash(name) async for page in pair.source.pages(stream) for name in _linked_streams(page)}
        if not linked:
            return []
    found: set[str] = set()
    async for names in LeftOutNames(pair.target):
        found.update(name for name in names if matches(name) and (linked is None or hash(name) in linked))
        if len(found) > FEW:
            break
    return sorted(found)


def _linked_streams(events: Sequence[Event | NewEvent]) -> set[str]:
    return {link[0] for event in events if event.type == LINK_TYPE and (link := parse_link(event.data))}
