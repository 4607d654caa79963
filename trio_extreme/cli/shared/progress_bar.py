"""A progress bar on standard error, shown only if that is a terminal."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

from trio_extreme.cli.shared.output import clean, is_watched


class ProgressBar:
    """A bar for one step after another. It shows counts, or percentages with `percent`."""

    def __init__(self, *, percent: bool = False, hidden: bool = False) -> None:
        count = TaskProgressColumn() if percent else MofNCompleteColumn()
        columns = (TextColumn("{task.description:<28}", markup=False), BarColumn(), count, TimeElapsedColumn())
        disable = hidden or not is_watched()
        self._progress = Progress(*columns, console=Console(stderr=True), transient=True, disable=disable)
        self._task = self._progress.add_task("", total=None, visible=False)

    def __enter__(self) -> Self:
        self._progress.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._progress.stop()

    def begin(self, name: str, total: int | None) -> None:
        """Begin the next step; `total` is None if its size is unknown."""
        self._progress.remove_task(self._task)
        self._task = self._progress.add_task(clean(name), total=total)

    def show(self, done: int, name: str | None = None) -> None:
        """Show how much of the step is done, and perhaps another name for it."""
        self._progress.update(self._task, completed=done, description=None if name is None else clean(name))
