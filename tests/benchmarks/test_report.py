"""The figures of the documentation, its tables and its picture are of one run."""

import json
import subprocess
import sys
from pathlib import Path
from xml.parsers.expat import ParserCreate

import pytest

from benchmarks import publish, report, summary
from benchmarks.works import DOCUMENTED, SIDES, SIZES, WORKS

ROOT = Path(__file__).parents[2]
COMMITTED = ROOT / "docs/reference/benchmarks"


def run(work, side, seconds, **more):
    found = {"count": 1000, "memory": 5e7, "seconds": seconds}
    return {"work": work, "size": 256, "side": side, **found, **more}


def test_the_committed_figures_come_from_one_run():
    figures = json.loads((COMMITTED / report.NAMES[0]).read_text("utf-8"))
    assert report.table(figures) in publish.PAGE.read_text("utf-8")
    assert (COMMITTED / report.NAMES[1]).read_text("utf-8") == report.picture(figures)


def test_the_table_of_the_readme_comes_from_the_published_figures():
    assert summary.table() in publish.README.read_text("utf-8")


def test_all_of_it_was_measured():
    results = json.loads((COMMITTED / report.NAMES[0]).read_text("utf-8"))["results"]
    assert not [result for result in results if "failed" in result]
    measured = {(result["work"], result["size"], result["side"]) for result in results}
    assert measured == {(work.name, SIZES[0], side) for work in WORKS if work.name in DOCUMENTED for side in work.sides}


def test_the_rate_of_each_round_is_kept():
    runs = [run("live", "events", seconds, memory=memory) for seconds, memory in ((1.0, 3e7), (4.0, 5e7), (2.0, 4e7))]
    (result,) = report.figures({}, runs)["results"]
    assert result == {"work": "live", "size": 256, "side": "events", "memory": 5e7, "per_second": [1000, 250, 500]}


def test_of_pings_the_milliseconds():
    pings = [each / 1000 for each in range(1, 102)]
    measured = {"work": "pings", "size": 256, "side": "events", "count": 5, "pings": pings, "memory": 1}
    (result,) = report.figures({}, [measured])["results"]
    assert result["milliseconds"] == [51.0, 100.0, 101.0]
    assert "| async for | 51.0 | 100.0 | 101.0 |" in report.table({"environment": {}, "results": [result]})


def test_ratios_are_taken_within_each_round():
    seconds = {"bare": (1, 2, 1), "lists": (2, 4, 2), "events": (1.25, 2.5, 1)}
    runs = [run("live", side, each) for side, rounds in seconds.items() for each in rounds]
    row = "| live subscription | 1,000 ±50% |  | 0.50 ±0% | 0.80 ±25% | not measured | not measured |"
    assert row in report.table(report.figures({}, runs))


def test_the_output_of_each_command_replaces_the_old_figures():
    def page(first, second):
        return (
            f"a\n<!-- output of: python -m benchmarks.one --rounds 2 -->\n{first}<!-- end of output -->\n"
            f"b\n<!-- output of: python -m benchmarks.two -->\n{second}<!-- end of output -->\n"
        )

    outputs = {"benchmarks.one --rounds 2": "| a |\n", "benchmarks.two": "1.5 times\n"}
    new = page("\n| a |\n\n", "\n```\n1.5 times\n```\n\n")
    assert publish.with_outputs(page("old\n", ""), outputs.get) == new
    assert publish.with_outputs(new, {}.get) == new


def test_the_tables_of_one_run_go_to_their_own_places():
    def page(*outputs):
        return "Text.\n".join(f"<!-- output of: python -m one -->\n{each}<!-- end of output -->\n" for each in outputs)

    outputs = {"one": "| a |\n| 1 |\n\nA note.\n\n| b |\n"}
    assert publish.with_outputs(page("", ""), outputs.pop) == page("\n| a |\n| 1 |\n\nA note.\n\n", "\n| b |\n\n")


def test_a_failed_measurement_is_shown():
    failed = {"work": "live", "size": 256, "side": "node", "count": 1, "failed": ["closed"]}
    assert "| not measured | failed |" in report.table(report.figures({}, [failed, run("pages", "bare", 1.0)]))


def test_the_picture_is_an_image():
    figures = report.figures({}, [run("live", "bare", 1.0), run("live", "events", 2.0), run("b1", "node", 2.0)])
    bars: list[str] = []

    def note(name, attributes):
        if name == "rect":
            bars.append(attributes["width"])

    parser = ParserCreate()
    parser.StartElementHandler = note
    parser.Parse(report.picture(figures), True)  # noqa: FBT003
    assert len(bars) == len(SIDES) + 3
    assert bars[-3:] == ["300", "150", "300"]


@pytest.mark.long
def test_it_runs(tmp_path):
    options = ["--quick", "--sizes=256", "--sides=events", "--works", "live", "pings", "b1", f"--out={tmp_path}"]
    command = [sys.executable, "-m", "benchmarks.compare", *options]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    figures = json.loads((tmp_path / report.NAMES[0]).read_text("utf-8"))
    assert [result["work"] for result in figures["results"]] == ["live", "pings", "b1"]
    assert not [result for result in figures["results"] if "failed" in result]
