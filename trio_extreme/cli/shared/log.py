"""The library's log on standard error."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from trio_extreme.cli.shared.output import notice, stderr_is_terminal


class _Handler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        # A closed standard error must not end the task that logs.
        with suppress(OSError):
            notice(self.format(record))


_handler = _Handler()


def set_up_log() -> None:
    """Show the library's warnings on a terminal. In a script, only the error that ends the command is printed."""
    _handler.setLevel(logging.WARNING if stderr_is_terminal() else logging.CRITICAL)
    logging.getLogger("trio_extreme").addHandler(_handler)


@contextmanager
def library_warnings(*, shown: bool) -> Iterator[None]:
    """Show warnings even without a terminal, or hide them while the command causes or reports failures itself."""
    level = _handler.level
    _handler.setLevel(logging.WARNING if shown else max(level, logging.ERROR))
    try:
        yield
    finally:
        _handler.setLevel(level)
