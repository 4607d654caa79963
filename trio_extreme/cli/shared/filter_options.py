"""`--filter-streams`, `--filter-types` and `--exclude-system`: which events of `$all` the server sends."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.options import combine, split_commas
from trio_extreme.errors import BadRequest, InvalidArgument
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import ALL

_METAVAR = "PREFIX,...|/REGEX/"
_HELP = "In $all, let the server choose by {}: by their beginnings, or by a regular expression."
_USER_STREAMS = Filter.by_stream(regex=r"^[^\$]")
"""By stream, as `export` chooses. The types of some events in system streams have no $, such as PersistentConfig1."""

filter_options = combine(
    click.option("--filter-streams", metavar=_METAVAR, help=_HELP.format("stream names")),
    click.option("--filter-types", metavar=_METAVAR, help=_HELP.format("event types")),
)
exclude_system_option = click.option(
    "--exclude-system", is_flag=True, help="In $all, leave out streams whose names begin with $."
)


def make_filter(
    stream: str, filter_streams: str | None, filter_types: str | None, *, exclude_system: bool = False
) -> Filter | None:
    """Return the filter that the options describe, if any. Raises `click.UsageError` for what no server can do."""
    text = filter_types if filter_streams is None else filter_streams
    if exclude_system:
        if stream != ALL or text is not None:
            raise click.UsageError("--exclude-system is for '$all', without another filter; --types works with it.")
        return _USER_STREAMS
    if text is None:
        return None
    if stream != ALL:
        raise click.UsageError("--filter-streams and --filter-types are for '$all'. In a stream, use --types.")
    if filter_streams is not None and filter_types is not None:
        msg = "servers accept --filter-streams or --filter-types, but not both; use --types for the second one."
        raise click.UsageError(msg)
    make: Callable[..., Filter] = Filter.by_stream if filter_types is None else Filter.by_type
    try:
        if len(text) > 1 and text.startswith("/") and text.endswith("/"):
            return make(regex=text[1:-1])
        return make(*split_commas(text))
    except InvalidArgument:
        msg = f"it must be prefixes with commas between them, or /a regular expression/, not {text!r}."
        option = "--filter-streams" if filter_types is None else "--filter-types"
        raise click.BadParameter(msg, param_hint=option) from None


@contextmanager
def regex_explained(filter: Filter | None) -> Iterator[None]:
    """Name the regular expression in the server's error, which does not mention it."""
    try:
        yield
    except BadRequest as error:
        if filter is None or filter.regex is None:
            raise
        msg = f"the server cannot read the regular expression {filter.regex!r}: {error}"
        raise CommandFailed(msg, "the same command with another expression; servers use the syntax of .NET") from error
