"""A plugin for test_selections.py, which finds the tests of many pytest commands with a single collection.

It reads lists of arguments from the JSON file of `--selections`, and replaces them with the ids of their tests.
"""

import json
from argparse import ArgumentParser
from pathlib import Path

from tests.support import part_option


def parse(arguments):
    """Fail for an unknown option, because it might leave tests out."""
    parser = ArgumentParser(fromfile_prefix_chars="@", allow_abbrev=False)
    parser.add_argument("paths", nargs="*")
    parser.add_argument("--ignore", action="append", default=[])
    parser.add_argument("--part", type=part_option.parse_part)
    parser.add_argument("-m", dest="markexpr")
    parser.add_argument("-k", dest="keyword", default="")
    for option in ("-n", "-o", "-p", "--dist", "--durations", "--hypothesis-profile", "--import-mode"):
        parser.add_argument(option)
    parser.add_argument("-q", "--strict-config", "--strict-markers", action="store_true")
    return parser.parse_intermixed_args(arguments)


def select(session, arguments):
    config = session.config
    options = parse([*config.getini("addopts"), *arguments])
    wanted = prefixes_of(options.paths or config.getini("testpaths"))
    ignored = prefixes_of(options.ignore)
    items = [item for item in session.items if item.nodeid.startswith(wanted) and not item.nodeid.startswith(ignored)]
    for name in ("markexpr", "keyword", "part"):
        setattr(config.option, name, getattr(options, name))
    for plugin in (part_option, config.pluginmanager.get_plugin("mark")):
        plugin.pytest_collection_modifyitems(config=config, items=items)
    return [item.nodeid for item in items]


def prefixes_of(paths):
    return tuple(path.rstrip("/") + separator for path in paths for separator in ("/", "::"))


def pytest_addoption(parser):
    parser.addoption("--selections", type=Path)


def pytest_collection_finish(session):
    path = session.config.getoption("selections")
    commands = json.loads(path.read_text("utf-8"))
    path.write_text(json.dumps([select(session, arguments) for arguments in commands]), "utf-8")
