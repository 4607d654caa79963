"""Names the streams that a copy leaves out although they are an application's own: their names begin with `$`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from trio_extreme.copying.calls import run_concurrently
from trio_extreme.copying.projections.emitted import is_emitted
from trio_extreme.copying.reading.system_streams import is_written_by_servers
from trio_extreme.copying.selection import Selection
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.state.stream_lists import add_to_list
from trio_extreme.model.events import LogEvent
from trio_extreme.model.metadata import is_metastream

LEFT_OUT = "$copy-left-out"
"""The list of these streams on the target. A copy that continues does not read their events again."""

_OF_COPIES = "$copy-"


class LeftOutStreams:
    """Gives one notice for each such stream in every run."""

    def __init__(self, pair: Pair, selection: Selection, notice: Callable[[str], object]) -> None:
        self._pair = pair
        self._selection = selection
        self._notice = notice
        self._named: set[str] = set()

    async def name_earlier(self) -> None:
        """Name the streams that earlier runs have found."""
        async for page in self._pair.target.pages(LEFT_OUT):
            for event in page:
                self._name(event.data.decode(errors="replace"))

    async def learn(self, events: Iterable[LogEvent]) -> None:
        """Name and list the new streams in a part of the log."""
        streams = {event.stream for event in events} - self._named
        await run_concurrently(self._examine, sorted(filter(self._is_left_out, streams)))

    def _is_left_out(self, stream: str) -> bool:
        if not stream.startswith("$") or is_metastream(stream) or stream.startswith(_OF_COPIES):
            return False
        is_missed = self._selection.passes_filter(stream) and not self._selection.includes(stream)
        return is_missed and not is_written_by_servers(stream)

    async def _examine(self, stream: str) -> None:
        first = await self._pair.source.first_event(stream)
        if first is not None and not is_emitted(first):
            await add_to_list(self._pair.target, LEFT_OUT, stream)
            self._name(stream)

    def _name(self, stream: str) -> None:
        if stream not in self._named:
            self._named.add(stream)
            self._notice(
                f"stream {stream!r} is left out, because its name begins with $; "
                "to copy it, pass its lines of an export to plain `trio-extreme import`"
            )
