"""Check how much of each part of the package the tests cover, by the measurements of `nox -s coverage`."""

import sys
from collections import defaultdict
from pathlib import Path

import coverage

PERCENT = {"errors": 100, "wire": 100, "operations": 100, "cli": 90}
"""Command line tests kill some of the processes that they start, which then report nothing."""
OTHERS = 95


def percentages() -> dict[str, float]:
    """Return the percentage of covered lines for each room, which is a folder or a module of the package."""
    measured = coverage.Coverage()
    measured.load()
    lines: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0])
    for file in measured.get_data().measured_files():
        _, statements, _, missing, _ = measured.analysis2(file)
        room = Path(file).relative_to(Path("trio_extreme").resolve()).parts[0].removesuffix(".py")
        lines[room][0] += len(statements) - len(missing)
        lines[room][1] += len(statements)
    return {room: 100 * covered / total for room, (covered, total) in lines.items() if total}


def main() -> None:
    short = [
        f"{room}: {percent:.1f} % covered, required {PERCENT.get(room, OTHERS)} %"
        for room, percent in sorted(percentages().items())
        if percent < PERCENT.get(room, OTHERS)
    ]
    sys.exit("\n".join(short) or 0)


if __name__ == "__main__":
    main()
