"""`trio-extreme import`: append the output of `export`, each event once."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import NamedTuple

import click

from trio_extreme.cli.shared.append_once import OnceWriter
from trio_extreme.cli.shared.event_json import parse_event
from trio_extreme.cli.shared.input import open_input
from trio_extreme.cli.shared.options import batch_option, expected_option, json_option, parse_stream
from trio_extreme.cli.shared.output import counted, notice, write_result
from trio_extreme.cli.shared.progress_bar import progress_bar
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.events import LINK_TYPE, NewEvent
from trio_extreme.operations.validation import check_stream

BATCH_BYTES = 1024 * 1024
"""Bytes of data that are appended at once. A larger event is appended alone."""

_HINT = "the same command after correcting that line: events that are already there are skipped"
_EPILOG = """\
\b
  trio-extreme export people > people.jsonl
  trio-extreme import people.jsonl --stream people-copy

Keys of an input object: as for `append`, but it needs an id, and a stream unless
there is --stream.

Keys of an output line, one for each stream: stream, imported (how many events were
appended), present (how many were already there), first and last (the numbers of the
appended events, or null).
"""


class _Event(NamedTuple):
    """An event of the input, its stream, and the number that it had."""

    stream: str
    event: NewEvent
    number: object


@click.command("import", short_help="Append exported events, each once.", epilog=_EPILOG)
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True), required=False)
@click.option("--stream", type=parse_stream, metavar="STREAM", help="Append all events to this stream.")
@expected_option("Where each stream must be before the first event of the input. Only the input may follow there.")
@batch_option
@json_option
@url_option
async def import_(target: Target, *, file: str | None, stream: str | None, expected: int, batch: int) -> None:
    """Append the events that `trio-extreme export` printed, from FILE or standard input, in their order.

    Each event is appended once, recognised by its id: events that are already in the stream are skipped. So you can
    repeat an interrupted import. Others can write to the same streams meanwhile.

    The server assigns new event numbers and times. Everything else stays as it was exported.
    """
    with open_input(file) as source:
        async with connect(target) as conn:
            importer = _Importer(partial(OnceWriter, conn, expected=expected, grpc=target.settings.grpc))

            async def write_events(events: Sequence[_Event]) -> None:
                for of_one_stream in _batches(events):
                    await importer.write(of_one_stream)
                show_progress(importer.seen if source.size is None else source.bytes_read)

            try:
                with progress_bar("importing", source.size, percent=source.size is not None) as show_progress:
                    await source.parse_in_batches(batch, partial(_parse, stream=stream), write_events, _HINT)
            finally:
                importer.report(is_renamed=stream is not None)
    for name, writer in importer.writers.items():
        keys = {"stream": name, "imported": writer.written, "present": writer.present}
        await write_result(keys | {"first": writer.first, "last": writer.last})


def _parse(text: str, stream: str | None) -> _Event:
    event, members = parse_event(text)
    if members.get("id") is None:
        raise InvalidArgument('it has no "id", which is needed to import it only once; `append` accepts it')
    stream = stream or members.get("stream")
    if stream is None:
        raise InvalidArgument('it has no "stream", and there is no --stream')
    return _Event(check_stream(stream), event, members.get("number"))


@dataclass
class _Importer:
    """Writes events to their streams, and collects notices about them."""

    make_writer: Callable[[str], OnceWriter]
    writers: dict[str, OnceWriter] = field(default_factory=dict)
    seen: int = 0
    _links: int = 0
    # The notice about the first event that got another number.
    _renumbered: str = ""

    async def write(self, batch: Sequence[_Event]) -> None:
        stream = batch[0].stream
        if stream not in self.writers:
            self.writers[stream] = self.make_writer(stream)
        old_numbers = {item.event.id_bytes: item.number for item in batch}
        appended = await self.writers[stream].write([item.event for item in batch])
        self.seen += len(batch)
        for number, event in appended.items():
            self._links += event.type == LINK_TYPE
            old = old_numbers[event.id_bytes]
            if isinstance(old, int) and old != number and not self._renumbered:
                self._renumbered = f"the server assigned new numbers: event {old} is now event {number} of {stream}"

    def report(self, *, is_renamed: bool) -> None:
        written = sum(writer.written for writer in self.writers.values())
        present = sum(writer.present for writer in self.writers.values())
        skipped = f", {present:,} {'was' if present == 1 else 'were'} already there" if present else ""
        notice(f"{counted(written, 'event')} imported{skipped}")
        if self._renumbered:
            notice(self._renumbered)
        if self._links and (self._renumbered or is_renamed):
            notice(f"{counted(self._links, 'link')} imported, which may now point to other events")


def _batches(events: Sequence[_Event]) -> Iterator[list[_Event]]:
    """Yield the events in their order, in lists that can be appended at once: of one stream, and not too large."""
    for _, group in groupby(events, lambda item: item.stream):
        batch: list[_Event] = []
        total = 0
        for item in group:
            size = len(item.event.data) + len(item.event.metadata)
            if batch and total + size > BATCH_BYTES:
                yield batch
                batch, total = [], 0
            batch.append(item)
            total += size
        yield batch
