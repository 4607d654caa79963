"""A progress bar on standard error, shown only if that is a terminal."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import rich  # noqa: F401 - if it is missing, the command must say so before it begins
lazy from rich import console, progress

from trio_extreme.cli.shared.output import clean, stderr_is_terminal


@contextmanager
def progress_bar(
    name: str, total: int | None, *, percent: bool = True, hidden: bool = False
) -> Iterator[Callable[..., None]]:
    """Show a bar with percentages or counts. Yields a function that takes how much is done, and perhaps a new name."""
    if hidden or not stderr_is_terminal():
        yield lambda done, name=name: None  # noqa: ARG005 - there is no bar
        return
    count = progress.TaskProgressColumn() if percent else progress.MofNCompleteColumn()
    title = progress.TextColumn("{task.description:<28}", markup=False)
    columns = (title, progress.BarColumn(), count, progress.TimeElapsedColumn())
    with progress.Progress(*columns, console=console.Console(stderr=True), transient=True) as bar:
        task = bar.add_task(clean(name), total=total)
        yield lambda done, name=name: bar.update(task, completed=done, description=clean(name))
