"""Exit codes if nobody reads the output of a command any more, as in `set -o pipefail; trio-extreme … | head -1`."""

import json
import subprocess

import pytest

from tests.cli.shell import PROGRAM, TIMEOUT, numbered
from tests.support.command_line import line, park


@pytest.mark.parametrize(
    "command",
    [
        "read people",
        "watch people --from start",
        "export people",
        "export $all",
        "meta get people",
        "report",
        "ping",
        "user list",
        "parked jobs-parked",
        "parked jobs-parked --show 0",
        "completion bash",
    ],
)
def test_a_command_that_only_prints_succeeds(admin, server, broken_pipe, command):
    server.append("people", *numbered(2))
    park(server)
    result = admin(command, stdout=broken_pipe)
    assert result.code == 0
    assert "Error" not in result.err


def test_a_check_keeps_its_verdict(cli, server, start_server, broken_pipe):
    urls = (server.admin_url, start_server().admin_url)
    assert cli("copy --check", *urls, stdout=broken_pipe).code == 0
    server.append("people", *numbered(1))
    cli("copy --check", *urls, stdout=broken_pipe).assert_fails(1, "1 stream differs")


def test_doctor_keeps_its_verdict(cli, server, broken_pipe):
    assert cli("doctor --strict", server.admin_url, stdout=broken_pipe).code == 0
    wrong = server.admin_url.replace("changeit", "wrong")
    cli("doctor --strict", wrong, stdout=broken_pipe).assert_fails(4, "the step 'credentials' failed")


def test_translate_finishes_all_checkpoints(cli, server, start_server, broken_pipe, tmp_path):
    server.append("people", *numbered(3))
    server.call(lambda conn: conn.update_metadata("people", truncate_before=1))
    assert cli("scavenge --url", server.admin_url, stdout=broken_pipe).code == 0
    urls = (server.admin_url, start_server().admin_url)
    assert cli("copy --cut-over --renumber", *urls, stdout=broken_pipe).code == 0
    store = tmp_path / "checkpoints.json"
    store.write_text('{"totals": "2@people", "mailer": "1@people"}', "utf-8")
    assert cli("translate", *urls, "--file", store, "totals", "mailer", stdout=broken_pipe).code == 0
    stored = json.loads(store.read_text("utf-8"))
    assert (stored["totals"], stored["mailer"]) == ("1@people", "0@people")


def test_a_finished_import_succeeds(cli, broken_pipe):
    result = cli("import", stdin=line(0, stream="a") + line(1, stream="b"), stdout=broken_pipe)
    assert (result.code, result.err) == (0, "2 events imported\n")


def test_a_node_that_cannot_announce_itself_fails(cli, broken_pipe):
    cli("serve --port 0", stdout=broken_pipe).assert_fails(1, "Error: standard output was closed", ">/dev/null")


@pytest.mark.slow
@pytest.mark.parametrize(("arguments", "code"), [(["delete", "people", "--yes"], 0), (["read", "$all"], 4)])
def test_a_closed_standard_error_does_not_change_the_exit_code(server, broken_pipe, monkeypatch, arguments, code):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    server.append("people", *numbered(1))
    ran = subprocess.run([*PROGRAM, *arguments], stdout=broken_pipe, stderr=broken_pipe, timeout=TIMEOUT, check=False)
    assert ran.returncode == code
