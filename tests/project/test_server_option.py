"""`pytest --server URL`, against `trio-extreme serve` in another process."""

import json
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import trustme

from tests.cli.shell import Subprocess
from trio_extreme import blocking

ROOT = Path(__file__).parents[2]
PREFIX = re.compile(r"test_[0-9a-f]{12}_")

pytestmark = pytest.mark.slow


@contextmanager
def serving(folder, version, *, tls):
    """Start a server on the folder's data, and yield its URL."""
    options = ["--as", version, "--persist", folder / "events.db"]
    if tls:
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
        options += ["--tls-cert", folder / "server.pem", "--https"]
    with Subprocess("serve --port 0", *map(str, options)) as server:
        served = json.loads(server.wait_for("\n", server.stdout))
        if served["port"]:
            address = f"admin:changeit@127.0.0.1:{served['port']}"
            yield f"eventstores://{address}?tls_ca_file={folder / 'ca.pem'}" if tls else f"eventstore://{address}"
        else:
            query = f"tlsCaFile={folder / 'ca.pem'}" if tls else "tls=false"
            yield f"esdb://admin:changeit@127.0.0.1:{served['http_port']}?{query}"


def run_tests(url, *arguments):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--server={url}", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def count_passed(url, *arguments):
    result = run_tests(url, *arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    return int(re.search(r"(\d+) passed", result.stdout)[1])


def streams_in(url):
    with blocking.open_connection(url) as conn:
        return {event.stream for event in conn.read_all()}


def check_two_runs(folder, version, *arguments, tls, at_least):
    written = None
    for _ in range(2):
        with serving(folder, version, tls=tls) as url:
            before = streams_in(url)
            assert written is None or written <= before
            assert count_passed(url, *arguments) >= at_least
            written = streams_in(url) - before
        shared = {"$persistentSubscriptionConfig", "$$$persistentSubscriptionConfig"}
        prefixes = [PREFIX.search(stream) for stream in written - shared]
        assert all(prefixes), {stream for stream in written if not PREFIX.search(stream)}
        # So the tests have used this server, and not a node of their own.
        assert len({prefix[0] for prefix in prefixes}) > 0.8 * at_least


def test_some_tests_pass_twice_on_the_same_data(tmp_path):
    files = [f"tests/behaviours/test_{name}.py" for name in ("append", "delete", "read")]
    check_two_runs(tmp_path, "26.1", *files, tls=True, at_least=25)


@pytest.mark.long
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("version", ["23.10", "26.1"])
def test_all_tests_pass_twice_on_the_same_data(tmp_path, version, tls):
    folders = [f"tests/{name}" for name in ("aggregates", "behaviours", "listeners")]
    check_two_runs(tmp_path, version, "-n", "6", *folders, tls=tls, at_least=300)


@pytest.mark.parametrize(("version", "found"), [("3.9.4", "3.9"), ("4.1.1", "4.0 or later"), ("26.2", "26.2.0")])
def test_the_tests_are_told_the_version(tmp_path, version, found):
    names = "test_a_soft_delete_drops_the_metadata or test_a_wrong_expected_version_writes_nothing"
    with serving(tmp_path, version, tls=False) as url:
        result = run_tests(url, "-v", "tests/behaviours", "-k", names)
    assert f"server: version {found}" in result.stdout
    assert "2 passed" in result.stdout


def test_a_wrong_password_ends_the_run_at_once_and_is_not_shown(tmp_path):
    with serving(tmp_path, "23.10", tls=False) as url:
        result = run_tests(url.replace("changeit", "sesame"), "tests/behaviours/test_append.py")
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert "--server needs the URL of a running server" in result.stderr
    assert "sesame" not in result.stdout + result.stderr
