"""Running a command: a signal ends it cleanly, and every error becomes a sentence and an exit code."""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import click
import trio

from trio_extreme.cli.shared.errors import explain
from trio_extreme.cli.shared.output import clean, is_watched, notice
from trio_extreme.cli.shared.target import Target
from trio_extreme.net.nursery import open_plain_nursery

SIGNALS = (signal.SIGINT, signal.SIGTERM)
INTERRUPTED = 128 + signal.SIGINT


def run(command: Callable[[], Awaitable[None]], target: Target | None = None) -> int:
    """Run a command and return its exit code. Errors mention the server and stream of `target`."""
    received: list[int] = []

    async def cancel_on_signal(scope: trio.CancelScope, *, task_status: trio.TaskStatus[None]) -> None:
        with trio.open_signal_receiver(*SIGNALS) as signals:
            task_status.started()
            received.append(await anext(aiter(signals)))
        # A second signal kills the process at once.
        for signum in SIGNALS:
            signal.signal(signum, signal.SIG_DFL)
        scope.cancel()

    async def run_until_signal() -> None:
        async with open_plain_nursery() as nursery:
            await nursery.start(cancel_on_signal, nursery.cancel_scope)
            await command()
            nursery.cancel_scope.cancel()

    try:
        trio.run(run_until_signal)
    except KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError:
        # The reader of our output has seen enough, as in `| head`.
        pass
    except (click.ClickException, click.exceptions.Exit):
        raise
    except Exception as error:
        if os.environ.get("TRIO_EXTREME_DEBUG"):
            raise
        if not received:
            code, sentence, hint = explain(error, target)
            notice(f"Error: {' '.join(sentence.splitlines())}", *([f"Try: {hint}"] if hint else []))
            return code
    return 128 + received[0] if received else 0


# --- the library's log


class _Formatter(logging.Formatter):
    """Formats records without the control characters that names of streams can hold."""

    def format(self, record: logging.LogRecord) -> str:
        return clean(super().format(record))


def set_up_log() -> None:
    """Show the library's warnings on a terminal. In a script, only the error that ends the command is printed."""
    logger = logging.getLogger("trio_extreme")
    if not logger.handlers:
        logger.addHandler(_log_handler() if is_watched() else logging.NullHandler())


@contextmanager
def log_shown() -> Iterator[None]:
    """Show the library's warnings even if standard error is not a terminal, for commands that run for long."""
    logger = logging.getLogger("trio_extreme")
    handler = logging.NullHandler() if is_watched() else _log_handler()
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def _log_handler() -> logging.Handler:
    handler = logging.StreamHandler()
    handler.setFormatter(_Formatter())
    return handler


@contextmanager
def log_hidden() -> Iterator[None]:
    """Hide the library's warnings about failures that the command causes or reports itself."""
    logger = logging.getLogger("trio_extreme")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
