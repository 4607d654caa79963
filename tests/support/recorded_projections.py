"""What 23.10 and 26.1 did with projections of one's own, as tests/conformance/recordings/README.md describes it."""

import json
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[1] / "embedded/projections/recordings"
VERSIONS = ("23.10", "26.1")


def load(version, name):
    """Return the lines of a conversation, without its title."""
    return [json.loads(line) for line in (FOLDER / version / f"{name}.jsonl").read_text("utf-8").splitlines()[1:]]


def conversations(*names):
    """Return the versions and names to replay. The default run takes 23.10 only where it differs most from 26.1."""
    return [
        pytest.param(version, name, marks=() if version == "26.1" or name in ("event", "faults") else pytest.mark.long)
        for version in VERSIONS
        for name in names
    ]
