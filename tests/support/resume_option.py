"""`pytest --resume FILE` lists each passed test in the file, and leaves out the tests that it already lists.

One failure or an interruption then does not cost an hour of tests again. A test is repeated if its own file has
changed. After any other change that can affect the listed tests, delete the file.
"""

from functools import cache
from hashlib import sha256
from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption("--resume", type=Path, metavar="FILE", help="run only the tests that have not passed with FILE")


def pytest_configure(config):
    if path := config.getoption("resume"):
        config.pluginmanager.register(PassedTests(config, path.absolute()))


@cache
def digest_of(path):
    return sha256(path.read_bytes()).hexdigest()[:16]


class PassedTests:
    def __init__(self, config, path):
        self.config = config
        self.path = path
        self.is_worker = hasattr(config, "workerinput")
        self.awaiting_teardown = set()
        if self.is_worker:
            self.listed = config.workerinput["passed tests"]
        else:
            path.touch()
            self.listed = set(path.read_text("utf-8").splitlines())

    def line_for(self, node_id):
        file = self.config.rootpath / node_id.partition("::")[0]
        return f"{digest_of(file)} {node_id}"

    def pytest_configure_node(self, node):
        # A worker that replaces a crashed one has to collect the same tests, although the file has grown.
        node.workerinput["passed tests"] = self.listed

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        items[:] = [item for item in items if self.line_for(item.nodeid) not in self.listed]

    def pytest_runtest_logreport(self, report):
        if self.is_worker or not report.passed:
            return
        if report.when == "call":
            self.awaiting_teardown.add(report.nodeid)
        elif report.nodeid in self.awaiting_teardown:
            with self.path.open("a", encoding="utf-8") as file:
                print(self.line_for(report.nodeid), file=file)

    def pytest_sessionfinish(self, session):
        if self.listed and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.line(f"{len(self.listed)} tests had passed before, according to {self.path}")
