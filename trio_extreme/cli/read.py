"""`trio-extreme read`: print the events of a stream, and end."""

from typing import Any

import click

from trio_extreme.cli.shared.closed_pipe import ClosedPipe
from trio_extreme.cli.shared.event_output import FORMAT_KEYS, JSON_KEYS, EventPrinter, print_options
from trio_extreme.cli.shared.filter_options import exclude_system_option, filter_options, make_filter, regex_explained
from trio_extreme.cli.shared.from_option import check_direction, check_start, find_start, from_option
from trio_extreme.cli.shared.options import stream_or_log_argument
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.model.values import ALL


@click.command(epilog=JSON_KEYS + "\n" + FORMAT_KEYS)
@stream_or_log_argument
@from_option()
@click.option("--count", type=click.IntRange(min=1), help="Print at most this many events.")
@click.option("--backwards", is_flag=True, help="Read towards the start.")
@filter_options
@exclude_system_option
@print_options
@url_option(ClosedPipe.SUCCEED)
async def read(
    target: Target,
    *,
    stream: str,
    start: Any,
    backwards: bool,
    filter_streams: str | None,
    filter_types: str | None,
    exclude_system: bool,
    **printing: Any,
) -> None:
    """Print the events of a stream, or of '$all', the log of all streams, and end.

    In $all, --from also accepts a position as it was printed. It includes the event at this position, unless you read
    --backwards.
    """
    check_start(stream, start)
    check_direction(start, backwards=backwards)
    chosen = make_filter(stream, filter_streams, filter_types, exclude_system=exclude_system)
    printer = EventPrinter(**printing)
    with regex_explained(chosen):
        async with connect(target) as conn:
            start = await find_start(conn, stream, start, chosen)
            # With --types, more events have to be read than printed.
            count = None if printer.types else printer.count
            how: dict[str, Any] = {"start": start, "backwards": backwards, "count": count}
            reader: Any = conn.read_all(filter=chosen, **how) if stream == ALL else conn.read_stream(stream, **how)
            async with reader:
                async for page in reader.pages():
                    await printer.print(page)
                    if printer.is_done:
                        return
