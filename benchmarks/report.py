"""Writes the results of `benchmarks.compare` as tables and a chart, from the figures alone."""

import json
from collections import defaultdict
from statistics import median, quantiles
from typing import TYPE_CHECKING, Any
from xml.sax.saxutils import escape

from benchmarks.works import OTHERS, SIDES, SIZES, WORKS, Work

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

NAMES = "figures.json", "figures.svg"

_NOT_HERE = "not measured"
_MEGABYTE = 1_000_000


def figures(environment: dict[str, str], runs: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Sum up all runs: for each client's work the rate in each round, and the memory."""
    by_key: dict[tuple[str, int, str], list[dict[str, Any]]] = defaultdict(list)
    for run in runs:
        by_key[run["work"], run["size"], run["side"]].append(run)
    results = [_summary(key, some) for key, some in by_key.items()]
    return {"environment": environment, "results": results}


def _summary(key: tuple[str, int, str], runs: Sequence[dict[str, Any]]) -> dict[str, Any]:
    work, size, side = key
    result: dict[str, Any] = {"work": work, "size": size, "side": side}
    failed = [run["failed"] for run in runs if "failed" in run]
    if failed:
        return {**result, "failed": failed[0]}
    result["memory"] = max(run["memory"] for run in runs)
    pings = [1000 * seconds for run in runs for seconds in run.get("pings", ())]
    if pings:
        hundredths = quantiles(pings, n=100, method="inclusive") if len(pings) > 1 else pings * 99
        return {**result, "milliseconds": [round(each, 1) for each in (hundredths[49], hundredths[98], max(pings))]}
    return {**result, "per_second": [round(run["count"] / run["seconds"]) for run in runs]}


class _Figures:
    """The results, to be looked up."""

    def __init__(self, figures: dict[str, Any]) -> None:
        self.environment: dict[str, str] = figures["environment"]
        self._results = {(each["work"], each["size"], each["side"]): each for each in figures["results"]}

    def find(self, work: str, size: int, side: str) -> dict[str, Any] | None:
        """One client's work, if it was measured."""
        return self._results.get((work, size, side))

    def rates(self, work: str, size: int, side: str) -> list[int]:
        """Return the rate in each round; none if it was not measured."""
        rates: list[int] = (self.find(work, size, side) or {}).get("per_second", [])
        return rates

    def rate(self, work: str, size: int, side: str) -> int | None:
        """Return the median rate, if it was measured."""
        rates = self.rates(work, size, side)
        return round(median(rates)) if rates else None

    def works(self, size: int) -> list[Work]:
        """Return the works that were measured with events of this size, except pings."""
        names = {work for work, measured, _ in self._results if measured == size} - {"pings"}
        return [work for work in WORKS if work.name in names]


def table(figures: dict[str, Any]) -> str:
    """Return all tables in Markdown."""
    found = _Figures(figures)
    parts = [_environment(found), *(_speeds(found, size) for size in SIZES), _pings(found), _memory(found)]
    return "\n\n".join(part for part in parts if part) + "\n"


def _environment(found: _Figures) -> str:
    return "\n".join(f"- {text}" for text in found.environment.values())


def _rows(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---", *["---:"] * (len(header) - 1)], *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def _speeds(found: _Figures, size: int) -> str:
    def cell(work: Work, side: str) -> str:
        result = found.find(work.name, size, side)
        if result is None or "failed" in result:
            return _NOT_HERE if result is None else "failed"
        rates = found.rates(work.name, size, side)
        bare = found.rates(work.name, size, "bare")
        if side == "bare" or not bare:
            return f"{median(rates):,.0f} {_spread(rates)}"
        ratios = [own / baseline for own, baseline in zip(rates, bare, strict=True)]
        return f"{median(ratios):.2f} {_spread(ratios)}"

    rows = [
        [work.title, *[cell(work, side) if side in work.sides else "" for side in SIDES]] for work in found.works(size)
    ]
    if not rows:
        return ""
    return (
        f"**Speed with events of {size:,} bytes.** The bare loop has events or appends per second, the others their"
        " ratio to it in the same round. Each figure is the median of the rounds, with the largest deviation of a"
        f" round.\n\n{_rows(['', *SIDES.values()], rows)}"
    )


def _spread(values: Sequence[float]) -> str:
    middle = median(values)
    return f"±{max(abs(value - middle) for value in values) / middle:.0%}"


def _pings(found: _Figures) -> str:
    rows = []
    for side in SIDES:
        result = found.find("pings", SIZES[0], side)
        if result is not None and "milliseconds" in result:
            rows.append([SIDES[side], *[f"{each:,.1f}" for each in result["milliseconds"]]])
    if not rows:
        return ""
    rows.append([SIDES["node"], "has none", "", ""])
    return (
        "**Milliseconds of a ping** while a live subscription on the same connection runs at full speed. The answer"
        " queues after the events in the socket.\n\n" + _rows(["", "median", "99 of 100", "longest"], rows)
    )


def _memory(found: _Figures) -> str:
    def cell(side: str) -> str:
        results = [found.find(work.name, SIZES[0], side) or {} for work in found.works(SIZES[0])]
        peaks = [result["memory"] / _MEGABYTE for result in results if "memory" in result]
        return f"{max(peaks):.0f}" if peaks else _NOT_HERE

    header = ["", "trio_extreme", *(SIDES[side] for side in OTHERS)]
    return "**Memory**, the highest peak of the whole process in these works.\n\n" + _rows(
        header, [["megabytes", *map(cell, ["events", *OTHERS])]]
    )


# --- the picture

# Narrow enough for a phone: titles stand above the bars, and a number has room after the longest one.
_BAR, _GAP, _LEFT, _WIDTH, _NUMBER = 14, 30, 8, 300, 82
_LINE = _LEFT + _WIDTH + _NUMBER
_STYLE = """<style>
text { font: 12px system-ui, sans-serif; fill: #222 } .t { font-weight: 600 } .v { font-size: 11px }
.bare { fill: #80868b } .floor { fill: #bdc1c6 } .lists { fill: #1a73e8 } .events { fill: #6ea8fe }
.photon { fill: #e8710a } .node { fill: #188038 }
@media (prefers-color-scheme: dark) { text { fill: #e8eaed } }
</style>"""


def picture(figures: dict[str, Any]) -> str:
    """Return an SVG of bars: how fast each client is, relative to the fastest at this work."""
    found = _Figures(figures)
    parts, y = _legend()
    for work in WORKS:
        rates = {side: rate for side in SIDES if (rate := found.rate(work.name, SIZES[0], side))}
        if rates:
            y += _GAP
            parts.append(_bars(work, rates, y))
            y += _BAR * len(rates)
    size = f'viewBox="0 0 {_LINE} {y + 8}" width="{_LINE}" height="{y + 8}"'
    title = "<title>Events per second of each client</title>"
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img">'
    return "\n".join([head, title, _STYLE, *parts, "</svg>"]) + "\n"


def _legend() -> tuple[list[str], int]:
    """Return the legend, in as many lines as it needs, and where it ends."""
    x, y, parts = _LEFT, 10, []
    for side, name in SIDES.items():
        width = 30 + 7 * len(name)
        if x + width > _LINE:
            x, y = _LEFT, y + 18
        parts.append(f'<rect class="{side}" x="{x}" y="{y}" width="12" height="12"/>')
        parts.append(f'<text x="{x + 17}" y="{y + 10}">{escape(name)}</text>')
        x += width
    return parts, y + 12


def _bars(work: Work, rates: dict[str, int], y: int) -> str:
    whole = max(rates.values())
    parts = [f'<text class="t" x="{_LEFT}" y="{y - 6}">{escape(work.title)}</text>']
    for place, (side, rate) in enumerate(rates.items()):
        top = y + _BAR * place
        width = max(1, round(_WIDTH * rate / whole))
        parts.append(f'<rect class="{side}" x="{_LEFT}" y="{top}" width="{width}" height="{_BAR - 2}"/>')
        parts.append(f'<text class="v" x="{_LEFT + width + 5}" y="{top + 10}">{rate:,}</text>')
    return "\n".join(parts)


def write(figures: dict[str, Any], folder: Path) -> None:
    """Write the figures and the chart."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in zip(NAMES, (json.dumps(figures, indent=1) + "\n", picture(figures)), strict=True):
        (folder / name).write_text(text)
