"""`python -m benchmarks.summary`: the README's table of speed, from the figures in benchmarks/README.md."""

from benchmarks.publish import PAGE


def _find(*start: str, column: str) -> float:
    """Return the figure in this column of the one row that begins with these cells."""
    found = []
    for block in PAGE.read_text("utf-8").split("\n\n"):
        header, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in block.split("\n"))
        if column in header:
            found += [row[header.index(column)] for row in rows if row[: len(start)] == list(start)]
    (cell,) = found
    return float(cell.split()[0])


def _find_rows() -> dict[str, tuple[float, float]]:
    """Return how many times as fast as kurrentdbclient each work is, on Trio and under asyncio."""

    def in_both(*start: str) -> tuple[float, float]:
        return _find(*start, column="Trio"), _find(*start, column="asyncio")

    def over_grpc(title: str) -> tuple[float, float]:
        return _find(title, column="ratio by the clock"), _find(title, column="to kurrentdbclient")

    def listening(*start: str) -> tuple[float, float]:
        trio, asyncio = (_find(*start, api, column="times as fast, by the clock") for api in ("Trio", "asyncio"))
        return trio, asyncio

    return {
        "Read a long stream": over_grpc("read a stream"),
        "Append one event at a time": over_grpc("appends in turn"),
        "A `GroupListener` with a backlog, 30 ms from the server": in_both("`GroupListener`, a backlog"),
        "A listener with `db.defer`, 1 ms from PostgreSQL": listening("one `defer`"),
        "A rebuild in PostgreSQL with `batch=500`, against `executemany`": in_both("PostgreSQL", "one statement"),
        "A listener on SQLite": listening("SQLite", "`defer`, no `batch`"),
        "Connect, append and close": in_both("connect, append, close"),
    }


def table() -> str:
    lines = ["| work | Trio, times as fast | asyncio, times as fast |", "|---|--:|--:|"]
    lines += [f"| {title} | {trio:.1f} | {asyncio:.1f} |" for title, (trio, asyncio) in _find_rows().items()]
    return "\n".join(lines)


if __name__ == "__main__":
    print(table())
