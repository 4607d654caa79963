"""Writes the results of `benchmarks.compare` as tables and a chart, from the figures alone."""

from __future__ import annotations

import json
from collections import defaultdict
from statistics import median, quantiles
from typing import TYPE_CHECKING, Any
from xml.sax.saxutils import escape

from benchmarks.works import SIDES, SIZES, TARGETS, WORKS, Target, Work

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

NAMES = "figures.json", "figures.md", "figures.svg"

_NOT_HERE = "not measured"
_MEGABYTE = 1_000_000


def figures(environment: dict[str, str], runs: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """The medians of all runs: for each client's work the rate, the memory, and the processor time."""
    by_key: dict[tuple[str, int, str], list[dict[str, Any]]] = defaultdict(list)
    for run in runs:
        by_key[run["work"], run["size"], run["side"]].append(run)
    results = [_summary(key, some) for key, some in by_key.items()]
    return {"environment": environment, "results": results}


def _summary(key: tuple[str, int, str], runs: Sequence[dict[str, Any]]) -> dict[str, Any]:
    work, size, side = key
    result: dict[str, Any] = {"work": work, "size": size, "side": side, "count": runs[0]["count"], "rounds": len(runs)}
    failed = [run["failed"] for run in runs if "failed" in run]
    if failed:
        return {**result, "failed": failed[0]}
    result["memory"] = max(run["memory"] for run in runs)
    pings = [1000 * seconds for run in runs for seconds in run.get("pings", ())]
    if pings:
        hundredths = quantiles(pings, n=100, method="inclusive") if len(pings) > 1 else pings * 99
        return {**result, "milliseconds": [round(each, 1) for each in (hundredths[49], hundredths[98], max(pings))]}
    rates = sorted(run["count"] / run["seconds"] for run in runs)
    result["per_second"] = [round(rates[0]), round(median(rates)), round(rates[-1])]
    result["server"] = round(median(run["server"] / run["seconds"] for run in runs), 2)
    return result


class _Figures:
    """The results, to be looked up."""

    def __init__(self, figures: dict[str, Any]) -> None:
        self.environment: dict[str, str] = figures["environment"]
        self._results = {(each["work"], each["size"], each["side"]): each for each in figures["results"]}

    def find(self, work: str, size: int, side: str) -> dict[str, Any] | None:
        """One client's work, if it was measured."""
        return self._results.get((work, size, side))

    def rate(self, work: str, size: int, side: str) -> int | None:
        """Return the median rate, if it was measured."""
        found = self.find(work, size, side)
        rates: list[int] = (found or {}).get("per_second", [])
        return rates[1] if rates else None

    def ratio(self, work: str, size: int, side: str, against: str) -> float | None:
        """Return one client's rate divided by another's, if both were measured."""
        own, other = self.rate(work, size, side), self.rate(work, size, against)
        return own / other if own and other else None


def table(figures: dict[str, Any]) -> str:
    """Return all tables in Markdown."""
    found = _Figures(figures)
    parts = [_environment(found), _targets(found)]
    parts += [_speeds(found, size) for size in SIZES]
    parts += [_pings(found), _memory(found)]
    return "\n\n".join(parts) + "\n"


def _environment(found: _Figures) -> str:
    return "\n".join(f"- {text}" for text in found.environment.values())


def _rows(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---", *["---:"] * (len(header) - 1)], *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def _by_side(size: int, cell: Callable[[Work, str], str]) -> str:
    rows = [
        [work.title, *[cell(work, side) if side in work.sides else "" for side in SIDES]]
        for work in WORKS
        if size in work.counts and work.name != "pings"
    ]
    return _rows(["", *SIDES.values()], rows)


def _speeds(found: _Figures, size: int) -> str:
    def cell(work: Work, side: str) -> str:
        result = found.find(work.name, size, side)
        if result is None or "failed" in result:
            return _NOT_HERE if result is None else "failed"
        ratio = found.ratio(work.name, size, side, "bare")
        return f"{result['per_second'][1]:,}" + (f" ({ratio:.2f})" if ratio and side != "bare" else "")

    return (
        f"**Events or appends per second, with events of {size:,} bytes**, the median of the rounds; in brackets,"
        f" relative to the bare loop.\n\n{_by_side(size, cell)}"
    )


def _targets(found: _Figures) -> str:
    header = ["", "of the bare loop", "over photon-pump", "aim", ""]
    return "**Aims**, with events of 256 bytes.\n\n" + _rows(header, [_target(found, target) for target in TARGETS])


def _target(found: _Figures, target: Target) -> list[str]:
    of_bare, over_photon = (found.ratio(target.work, SIZES[0], target.side, other) for other in ("bare", "photon"))
    verdict = "" if of_bare is None else "met" if of_bare >= target.least else "missed"
    if verdict == "missed" and (floor := found.ratio(target.work, SIZES[0], "floor", "bare")):
        verdict += f"; the floor reaches {floor:.2f}"
    ratios = [_NOT_HERE if ratio is None else f"{ratio:.2f}" for ratio in (of_bare, over_photon)]
    return [target.title, *ratios, f"{target.least:g}", verdict]


def _pings(found: _Figures) -> str:
    rows = []
    for side in SIDES:
        result = found.find("pings", SIZES[0], side)
        if result is not None and "milliseconds" in result:
            rows.append([SIDES[side], *[f"{each:,.1f}" for each in result["milliseconds"]]])
    rows.append([SIDES["node"], "has none", "", ""])
    return (
        "**Milliseconds of a ping** while a live subscription on the same connection runs at full speed. The answer"
        " queues after the events in the socket.\n\n" + _rows(["", "median", "99 of 100", "longest"], rows)
    )


def _memory(found: _Figures) -> str:
    def cell(work: Work, side: str) -> str:
        result = found.find(work.name, SIZES[0], side)
        return f"{result['memory'] / _MEGABYTE:.0f}" if result and "memory" in result else _NOT_HERE

    return "**Megabytes of memory**, the peak of the whole process, with events of 256 bytes.\n\n" + _by_side(
        SIZES[0], cell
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
    """Write the figures, the tables and the chart."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in zip(NAMES, (json.dumps(figures, indent=1) + "\n", table(figures), picture(figures)), strict=True):
        (folder / name).write_text(text)
