"""Small options and arguments that several commands have, and tools to build others."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TypeAlias

import click

from trio_extreme.cli.shared.output import can_ask
from trio_extreme.client.validation import check_stream
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.values import ALL, ANY, MAX_NUMBER, NO_STREAM, STREAM_EXISTS

Decorator: TypeAlias = Callable[[Callable[..., Any]], Callable[..., Any]]


class BracketedArgument(click.Argument):
    """An argument whose `metavar` opens or closes brackets around several arguments. Errors name it without them."""

    def get_error_hint(self, ctx: click.Context | None) -> str:  # noqa: ARG002 - click's name
        return repr(self.human_readable_name.strip("[]."))


def combine(*decorators: Decorator) -> Decorator:
    """Return one decorator that works like these, written one above the other."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate


def flag_of(name: str) -> str:
    """Return `--max-count` for `max_count`."""
    return "--" + name.replace("_", "-")


def with_option_names(sentence: str, arguments: Iterable[str]) -> str:
    """Return a sentence of the library that calls its arguments like the options: `--max-count`."""
    # `read` is also a word; at the beginning it is an argument.
    names = [name if "_" in name else f"^{name}" for name in arguments]
    return re.sub(rf"\b(?:{'|'.join(names)})\b", lambda match: flag_of(match[0]), sentence)


@contextmanager
def as_bad_parameter() -> Iterator[None]:
    """Report the library's `InvalidArgument` as a wrong value of the parameter that is being parsed."""
    try:
        yield
    except InvalidArgument as error:
        # Click names the parameter itself.
        raise click.BadParameter(re.sub(r"^(url|version): ", "", str(error))) from None


def split_commas(text: str) -> tuple[str, ...]:
    return tuple(part for part in map(str.strip, text.split(",")) if part)


def parse_stream(name: str) -> str:
    """Return the name of a stream. Raises `click.BadParameter` for `$all`, and for names that no stream can have."""
    if not name:
        raise click.BadParameter("the name is empty. In a shell, put names with a $ in single quotes: '$all'.")
    try:
        return check_stream(name)
    except InvalidArgument:
        why = "it is the log of all streams" if name == ALL else "UTF-8 cannot encode it"
        raise click.BadParameter(f"{name!r} is not the name of a stream: {why}.") from None


def parse_stream_or_log(name: str) -> str:
    return ALL if name == ALL else parse_stream(name)


def expected_option(help: str, *, default: str | None = "any", exists: bool = True) -> Decorator:
    """Return the option `--expected`; `exists` is whether it can be `exists`."""
    names = {"any": ANY, "no-stream": NO_STREAM} | ({"exists": STREAM_EXISTS} if exists else {})

    def parse(text: str) -> int:
        if text in names:
            return names[text]
        if text.isascii() and text.isdigit() and int(text) < MAX_NUMBER:
            return int(text)
        msg = f"it must be {', '.join(names)}, or the number of the stream's last event, not {text!r}."
        raise click.BadParameter(msg)

    return click.option("--expected", type=parse, default=default, metavar="|".join((*names, "N")), help=help)


def _check_yes(_context: click.Context, _parameter: click.Parameter, given: bool) -> bool:  # noqa: FBT001 - click
    if not given and not can_ask():
        raise click.UsageError("there is no terminal to ask for confirmation: add --yes.")
    return given


stream_argument = click.argument("stream", type=parse_stream, metavar="STREAM")
stream_or_log_argument = click.argument("stream", type=parse_stream_or_log, metavar="STREAM|'$all'")
batch_option = click.option(
    "--batch", type=click.IntRange(1, 10_000), default=500, help="How many events to append at once."
)
yes_option = click.option("--yes", is_flag=True, callback=_check_yes, help="Do not ask for confirmation.")
json_option = click.option("--json", is_flag=True, expose_value=False, help="Print JSON lines on a terminal too.")
"""Commands do not get its value: `output.wants_json` looks it up."""
