import tomllib
from importlib.metadata import entry_points
from importlib.resources import files
from pathlib import Path

import trio_extreme
from trio_extreme.cli import main

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))["project"]


def test_the_version_is_the_same_everywhere():
    assert trio_extreme.__version__ == PROJECT["version"]


def test_the_types_are_announced():
    assert files("trio_extreme").joinpath("py.typed").is_file()


def test_the_command_is_installed():
    (script,) = entry_points(group="console_scripts", name="trio-extreme")
    assert script.load() is main
