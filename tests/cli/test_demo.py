"""`trio-extreme demo`: with a repository, with a server, and with neither."""

import os
import shutil
import subprocess

import pytest

from trio_extreme import Connection

# The settings of the person who runs the tests do not matter.
ISOLATED = {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}


@pytest.fixture
def repository(tmp_path):
    """Return a repository with nine commits, whose bytes can be anything."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")

    def git(*arguments, stdin=b""):
        command = ["git", "-C", str(tmp_path), *arguments]
        return subprocess.run(command, input=stdin, check=True, capture_output=True, env=os.environ | ISOLATED).stdout

    git("init", "--quiet")
    one = b"commit HEAD\ncommitter Jos\xe9 <j@example.org> %d +0000\ndata 6\n\xff\r\n\n \n\n"
    git("fast-import", "--quiet", stdin=b"".join(one % number for number in range(9)))
    return tmp_path


def steps(result):
    assert all(step["ok"] for step in result.json_lines())
    return result.values("step", "events")


@pytest.mark.parametrize("version", ["3.9.4", "23.10"])
@pytest.mark.slow
def test_every_commit_comes_back(cli, repository, version):
    result = cli("demo", str(repository), "--as", version)
    assert steps(result) == [("followed while the node restarted", 9), ("read", 9)]
    assert f"9 commits to an embedded node, Event Store {version}" in result.err
    assert "connecting again" not in result.err


def test_the_newest_commits_stay_on_a_given_server(cli, server, repository):
    result = cli("demo", str(repository), "--count", "2", "--url", server.url)
    assert steps(result) == [("followed", 2), ("read", 2)]
    (stream,) = {word for word in result.err.split() if word.startswith("demo-")}
    assert f"trio-extreme read {stream} --count 3 --url {server.url}" in result.err
    assert cli("read", stream, "--raw", "--from", "1").out.count("committer") == 1


@pytest.mark.slow
def test_commits_are_made_up_outside_of_a_repository(cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for path in (os.environ["PATH"], "/nowhere"):
        monkeypatch.setenv("PATH", path)
        result = cli("demo")
        assert steps(result)[-1] == ("read", 300)
        assert "the commits are made up" in result.err
    cli("demo", str(tmp_path)).assert_fails(1, f"Error: {tmp_path} is not a git repository with commits")


def test_the_demo_fails_if_other_events_come_back(cli, repository, monkeypatch):
    read = Connection.read_stream
    monkeypatch.setattr(Connection, "read_stream", lambda conn, stream: read(conn, stream, start=1))
    result = cli("demo", str(repository))
    assert [step["ok"] for step in result.json_lines(code=1)] == [True, False]
    assert "other events were read than were appended" in result.err
