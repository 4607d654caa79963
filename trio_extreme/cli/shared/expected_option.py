"""`--expected`: at which event number a stream must be."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from trio_extreme.model.values import ANY, MAX_NUMBER, NO_STREAM, STREAM_EXISTS


def expected_option(
    help: str, *, default: str | None = "any", exists: bool = True
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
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
