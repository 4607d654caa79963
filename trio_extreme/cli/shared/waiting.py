"""Says on standard error what a command waits for.

Rule 1: a command that is idle, or whose server answers, says nothing.
Rule 2: time is counted in ticks, so a prompt that blocks the whole program is not taken for a wait.
"""

from collections.abc import Sequence
from contextlib import suppress
from math import inf

import trio

from trio_extreme.cli.shared.output import notice
from trio_extreme.model.backoff import backoff
from trio_extreme.net.waits import Describe

_TICK = 0.25
_TICKS_BEFORE_REPORT = 8
"""Ticks after which a wait is reported: two seconds, which leaves one for Python to start."""
_MOST_SHOWN = 3
_BETWEEN_REASONS = 10.0
"""Seconds until a line may follow that says something else. The reasons of failed attempts can alternate."""
_FIRST_REMINDER = 60.0
_LONGEST_REMINDER = 3600.0
"""Seconds until the same line is printed again. Each reminder doubles them."""


async def report_waits(sources: Sequence[Describe]) -> None:
    """Print what these functions describe, whenever a wait lasts. Runs until it is cancelled."""
    ages: dict[object, int] = {}
    said = ""
    said_at = -inf
    repeats = 0
    while True:
        await trio.sleep(_TICK)
        waits = dict(filter(None, [describe() for describe in sources]))
        ages = {subject: ages.get(subject, -1) + 1 for subject in waits}
        lasting = [text for subject, text in waits.items() if ages[subject] >= _TICKS_BEFORE_REPORT]
        if not lasting:
            said = ""
            said_at = -inf
            continue
        text = "; and for ".join([*dict.fromkeys(lasting)][:_MOST_SHOWN])
        reminder = next(backoff(_FIRST_REMINDER, _LONGEST_REMINDER, skip=repeats))
        if trio.current_time() >= said_at + (reminder if text == said else _BETWEEN_REASONS):
            repeats = repeats + 1 if text == said else 0
            said = text
            said_at = trio.current_time()
            # A closed standard error must not end the command.
            with suppress(OSError):
                notice(f"waiting for {text}")
