"""A progress bar on standard error, shown only if that is a terminal."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

from trio_extreme.cli.shared.output import clean, stderr_is_terminal


@contextmanager
def progress_bar(
    name: str, total: int | None, *, percent: bool = True, hidden: bool = False
) -> Iterator[Callable[..., None]]:
    """Show a bar with percentages or counts. Yields a function that takes how much is done, and perhaps a new name."""
    count = TaskProgressColumn() if percent else MofNCompleteColumn()
    columns = (TextColumn("{task.description:<28}", markup=False), BarColumn(), count, TimeElapsedColumn())
    disable = hidden or not stderr_is_terminal()
    with Progress(*columns, console=Console(stderr=True), transient=True, disable=disable) as bar:
        task = bar.add_task(clean(name), total=total)
        yield lambda done, name=name: bar.update(task, completed=done, description=clean(name))
