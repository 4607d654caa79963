"""Which tests for Trio also run through the bridge: those of selection.toml. They have the marker `bridge`."""

import inspect
import tomllib
from pathlib import Path

import pytest

from tests.bridge.lockstep import THREADS

TESTS = Path(__file__).parents[1]
LISTED = tomllib.loads(Path(__file__).with_name("selection.toml").read_text("utf-8"))
LEFT_OUT = {
    face: {test for section in ("both", face) for tests in LISTED[f"not-{section}"].values() for test in tests}
    for face in ("aio", "blocking")
}


def faces_of(definition):
    """Return the faces that a test runs through, as parameters."""
    if not inspect.iscoroutinefunction(definition.function) or not definition.path.is_relative_to(TESTS):
        return []
    file = definition.path.relative_to(TESTS).as_posix()
    test = f"{file}::{definition.name}"
    run = next((run for run, starts in LISTED["runs"].items() if test.startswith(tuple(starts))), None)
    # Only Linux shows whether a thread sleeps.
    if run is None or definition.get_closest_marker("long") or not THREADS.exists():
        return []
    marks = [pytest.mark.bridge, *([] if run == "default" else [getattr(pytest.mark, run)])]
    return [pytest.param(face, marks=marks) for face, left_out in LEFT_OUT.items() if not {test, file} & left_out]


def is_superfluous(item):
    """Return whether it would run through a face with a third version. One of each protocol is enough."""
    parameters = getattr(getattr(item, "callspec", None), "params", {})
    return bool(parameters.get("through")) and parameters.get("version", "26.1") not in ("4.1.1", "26.1")
