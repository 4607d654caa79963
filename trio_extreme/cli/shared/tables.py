"""Prints rows as aligned columns, for the commands that show a database's listeners and versions on a terminal."""

from collections.abc import Sequence

from trio_extreme.cli.shared.output import clean, write_text


async def write_table(rows: Sequence[Sequence[object]]) -> None:
    """Write the rows to standard output. A cell that is None is shown as a dash."""
    cells = [["-" if cell is None else clean(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    await write_text(*("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in cells))
