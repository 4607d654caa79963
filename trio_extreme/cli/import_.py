"""`trio-extreme import`: append the output of `export`, each event once."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import NamedTuple

import click

from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.append_once import OnceWriter
from trio_extreme.cli.shared.connecting import connect
from trio_extreme.cli.shared.event_json import dump, parse_event
from trio_extreme.cli.shared.expected_option import expected_option
from trio_extreme.cli.shared.input import open_input, parse_items
from trio_extreme.cli.shared.output import counted, json_option, notice
from trio_extreme.cli.shared.progress_bar import ProgressBar
from trio_extreme.cli.shared.stream_argument import parse_stream
from trio_extreme.cli.shared.target import Target
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.client.connection import Connection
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
@click.option("--batch", type=click.IntRange(1, 10_000), default=500, help="How many events to append at once.")
@json_option
@url_option
async def import_(
    target: Target, *, file: str | None, stream: str | None, expected: int, batch: int, as_json: bool
) -> None:
    """Append the events that `trio-extreme export` printed, from FILE or standard input, in their order.

    Each event is appended once, recognised by its id: events that are already in the stream are skipped. So you can
    repeat an interrupted import. Others can write to the same streams meanwhile.

    The server assigns new event numbers and times. Everything else stays as it was exported.
    """
    imported = _Import(expected, grpc=target.settings.grpc)
    with open_input(file) as source:
        async with connect(target) as conn:
            try:
                with ProgressBar(percent=source.size is not None) as bar:
                    bar.begin("importing", source.size)
                    done = 0
                    while items := await source.take(batch):
                        events, wrong = parse_items(items, partial(_parse, stream=stream), _HINT)
                        await imported.write(conn, events)
                        if wrong is not None:
                            raise wrong
                        done += len(items)
                        bar.show(done if source.size is None else source.bytes_read)
            finally:
                imported.report(to_others=stream is not None)
    if as_json:
        for name, writer in imported.writers.items():
            first, last = (writer.first, writer.last) if writer.written else (None, None)
            keys = {"stream": name, "imported": writer.written, "present": writer.present}
            await output.write(dump(keys | {"first": first, "last": last}) + b"\n")


def _parse(text: str, stream: str | None) -> _Event:
    event, members = parse_event(text)
    if members.get("id") is None:
        raise InvalidArgument('it has no "id", which is needed to import it only once; `append` accepts it')
    stream = stream or members.get("stream")
    if stream is None:
        raise InvalidArgument('it has no "stream", and there is no --stream')
    return _Event(check_stream(stream), event, members.get("number"))


class _Import:
    """Writes events to their streams, and collects notices about them."""

    def __init__(self, expected: int, *, grpc: bool) -> None:
        self._grpc = grpc
        self.writers: dict[str, OnceWriter] = {}
        self._expected = expected
        self._links = 0
        # The notice about the first event that got another number.
        self._renumbered = ""

    async def write(self, conn: Connection, events: Sequence[_Event]) -> None:
        """Write those that are missing."""
        for batch in _batches(events):
            stream = batch[0].stream
            if stream not in self.writers:
                self.writers[stream] = OnceWriter(conn, stream, self._expected, grpc=self._grpc)
            additions = await self.writers[stream].write([item.event for item in batch])
            if additions is None:
                continue
            self._links += sum(event.type == LINK_TYPE for event in additions.events)
            before = {item.event.id_bytes: item.number for item in batch}
            for number, event in enumerate(additions.events, additions.first):
                old = before[event.id_bytes]
                if isinstance(old, int) and old != number and not self._renumbered:
                    self._renumbered = f"the server assigned new numbers: event {old} is now event {number} of {stream}"

    def report(self, *, to_others: bool) -> None:
        """Report the result. `to_others` is whether the events went to another stream than before."""
        written = sum(writer.written for writer in self.writers.values())
        present = sum(writer.present for writer in self.writers.values())
        skipped = f", {present:,} {'was' if present == 1 else 'were'} already there" if present else ""
        notice(f"{counted(written, 'event')} imported{skipped}")
        if self._renumbered:
            notice(self._renumbered)
        if self._links and (self._renumbered or to_others):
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
