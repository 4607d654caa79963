"""The options that set up a group, each named like the setting of the library."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from trio_extreme.cli.shared.errors import with_option_names
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.groups import ConsumerStrategy, PersistentSettings
from trio_extreme.model.values import Place
from trio_extreme.operations.validation import check_group

_HELP = {
    "start_from": "The first event of a new group: start, end, or an event number.",
    "resolve_link_tos": "Send the events that links point to.",
    "message_timeout": "How long a consumer can take to ack an event.",
    "max_retry_count": "How often an event is sent again before it is parked.",
    "named_consumer_strategy": f"Which consumer gets the next event: {', '.join(ConsumerStrategy)}.",
    "subscriber_max_count": "Consumers at the same time; 0 for no limit.",
    "checkpoint_after_time": "How long the server waits between checkpoints; 0 stores none by time.",
    "checkpoint_min_count": "Events that must be handled before a checkpoint is stored by time.",
    "checkpoint_max_count": "Events after which a checkpoint is stored at once.",
    "buffer_size": "Events that the server keeps ready.",
    "read_batch_size": "Events that the server reads at a time; must be less than --buffer-size.",
    "live_buffer_size": "New events that the server keeps while the group catches up.",
    "record_statistics": "Measure latencies.",
}
_SECONDS = {"message_timeout", "checkpoint_after_time"}


def settings_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add an option for each setting. `make_settings` takes their values."""
    defaults = PersistentSettings()
    for name, words in reversed(_HELP.items()):
        default = getattr(defaults, name)
        if isinstance(default, bool):
            kind: dict[str, Any] = {"is_flag": True}
        elif name == "start_from":
            kind = {"type": _parse_start, "default": "end", "metavar": "PLACE"}
        elif name == "named_consumer_strategy":
            kind = {"type": _parse_strategy, "default": default, "metavar": "NAME"}
        elif name in _SECONDS:
            kind = {"type": float, "default": default, "metavar": "SECONDS"}
        else:
            kind = {"type": int, "default": default, "metavar": "N"}
        command = click.option(f"--{name.replace('_', '-')}", name, help=words, **kind)(command)
    return command


def _parse_start(text: str) -> int | Place:
    if text in {"start", "end"}:
        return Place[text.upper()]
    if text.isascii() and text.isdigit():
        return int(text[:20])
    raise click.BadParameter(f"it must be start, end, or an event number, not {text!r}.")


def _parse_strategy(text: str) -> ConsumerStrategy:
    for strategy in ConsumerStrategy:
        if strategy.lower() == text.lower():
            return strategy
    raise click.BadParameter(f"it must be one of {', '.join(ConsumerStrategy)}, not {text!r}.")


def make_settings(options: dict[str, Any]) -> PersistentSettings:
    """Return the settings of a group. Raises `click.UsageError` for those with which it could not work."""
    try:
        return PersistentSettings(**options)
    except InvalidArgument as error:
        raise click.UsageError(with_option_names(str(error), _HELP)) from None


def parse_group(name: str) -> str:
    """Return the name of a group. Raises `click.BadParameter` for one that no group can have."""
    try:
        return check_group(name)
    except InvalidArgument as error:
        raise click.BadParameter(str(error)) from None


group_argument = click.argument("group", type=parse_group, metavar="GROUP")
