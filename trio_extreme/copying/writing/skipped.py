"""Completes a copy that a release up to 0.14 has begun. Those skipped a program's streams whose names begin with `$`.

The copy's checkpoint is past their events, so they need one more pass over the source's log. `copier.py` calls this
before it writes any later event. The list `SEARCHED` says which copies need no such pass.
"""

from trio_extreme.copying.projections.emitted import EmittedStreams
from trio_extreme.copying.reading.system_streams import is_programs_own
from trio_extreme.copying.state.stream_lists import LATE, SEARCHED, add_to_list, name_some, read_list
from trio_extreme.copying.writer import Writer
from trio_extreme.model.metadata import stream_of
from trio_extreme.model.values import Position
from trio_extreme.net.waits import waiting_for


async def copy_skipped(writer: Writer, emitted: EmittedStreams, end: Position | None) -> None:
    """Copy what such streams have in the log up to the checkpoint `end`, unless an earlier run has done that."""
    target = writer.pair.target
    if writer.entry.id in await read_list(target, SEARCHED):
        return
    if end is not None:
        with waiting_for("a search of the source's log for streams that an earlier release has skipped"):
            streams = await _copy(writer, emitted, end)
        if streams:
            writer.notice(
                f"the events of {name_some(sorted(streams))} are copied, which an earlier release has skipped; they "
                "come later in the target's log, so a consumer of $all that is behind gets them again"
            )
    await add_to_list(target, SEARCHED, writer.entry.id)


async def _copy(writer: Writer, emitted: EmittedStreams, end: Position) -> set[str]:
    def was_skipped(stream: str) -> bool:
        return stream.startswith("$") and is_programs_own(stream) and writer.selection.includes(stream)

    streams: set[str] = set()
    async for page in writer.pair.source.log():
        if events := [event for event in page if was_skipped(stream_of(event.stream)) and event.position <= end]:
            await emitted.learn(events, writer.selection.includes)
            for stream in {stream_of(event.stream) for event in events} - streams:
                if stream not in writer.selection.emitted:
                    streams.add(stream)
                    await add_to_list(writer.pair.target, LATE, stream)
            await writer.write(events, keep_order=True)
        if page[-1].position >= end:
            break
    return streams
