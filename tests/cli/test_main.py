"""What all commands share: usage, errors and their exit codes, signals, pipes, what is missing."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import click
import pytest

from tests.cli.shell import TIMEOUT, at_terminal, finished, read_until, shown, started
from trio_extreme import (
    ConnectionLost,
    EventNotFound,
    FrameTooLarge,
    MetadataUnreadable,
    NewEvent,
    NotMaster,
    OutcomeUnknown,
    ProjectionNotFound,
    ProjectionsNotRunning,
    SubscriptionDropped,
    TrioExtremeError,
    UserExists,
    UserNotFound,
)
from trio_extreme.cli.root import commands
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.explaining import explain
from trio_extreme.cli.shared.target import Target
from trio_extreme.model.settings import Settings

PAGE = (Path(__file__).parents[2] / "docs" / "command-line.md").read_text()
COMMANDS = ["append", "completion", "delete", "demo", "export", "import", "meta", "read", "report", "serve", "watch"]


def python(code):
    with started(program=[sys.executable, "-c", code]) as process:
        return finished(process)


# --- what is missing


@pytest.mark.parametrize("missing", ["click", "rich"])
def test_without_the_extra_one_sentence_says_how_to_get_it(missing):
    result = python(f"import sys; sys.modules[{missing!r}] = None; from trio_extreme.cli import main; main()")
    assert result.code == 2
    assert result.out == ""
    assert f"needs {missing}, which is not installed" in result.err
    assert "pip install click rich" in result.err
    assert result.err.count("\n") == 2


def test_another_module_that_is_missing_is_not_hidden():
    with started(
        program=[
            sys.executable,
            "-c",
            "import sys; sys.modules['h11'] = sys.modules['trio'] = None; import trio_extreme.cli",
        ]
    ) as process:
        _, err = process.communicate(timeout=TIMEOUT)
    assert b"trio" in err


# --- usage


def test_without_a_command_it_shows_what_there_is(cli):
    result = cli()
    assert (result.code, result.out) == (2, "")
    for command in COMMANDS:
        assert command in result.err


def test_its_version(cli):
    result = cli("--version")
    assert (result.code, result.err) == (0, "")
    assert result.out.startswith("trio-extreme, version ")


def helps(command, path):
    """Yield the help of a command and of those below it."""
    context = click.Context(command, info_name=path, terminal_width=80)
    yield path, command.get_help(context)
    for name, below in getattr(command, "commands", {}).items():
        yield from helps(below, f"{path} {name}")


def test_every_command_has_help_that_fits_a_terminal():
    found = dict(helps(commands, "trio-extreme"))
    assert len(found) > 30
    for path, text in found.items():
        # Examples stay in one line, to be copied.
        assert [line for line in text.splitlines() if len(line) > 80 and "trio-extreme" not in line] == [], path
        # Click makes such a name of a function that has no other.
        assert "PARSE" not in text, path


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["raed"], "No such command"),
        (["read"], "Missing argument"),
        (["read", ""], "single quotes: '$all'"),
        (["read", "people", "--from", "yesterday"], "not 'yesterday'"),
        (["read", "people", "--from", "C:1/P:1"], "positions are for '$all'"),
        (["read", "$all", "--from", "5"], "$all has no event numbers"),
        (["read", "people", "--from", "end"], "trio-extreme watch"),
        (["read", "people", "--from", "-5", "--backwards"], "use --backwards --count 5"),
        (["read", "people", "--from", str(2**63)], "it must be a number"),
        (["watch", "people", "--exit-at-end"], "there is nothing stored after the end"),
        (["read", "people", "--count", "0"], "--count"),
        (["read", "people", "--raw", "--json"], "exclude each other"),
        (["read", "people", "--format", "%n %q"], "'%q' is unknown"),
        (["read", "people", "--format", "100%"], "'%' is unknown"),
        (["read", "people", "--format", "\\x"], "'\\\\x' is unknown"),
        (["append", "$all"], "it is the log of all streams"),
        (["append", "people", "--expected", "-1"], "any, no-stream, exists"),
        (["append", "people", "--batch", "0"], "--batch"),
        (["delete", "$all", "--yes"], "it is the log of all streams"),
        (["delete", "people", "--yes", "--expected", "exists"], "any, no-stream, or the number"),
        (["meta", "get", "$$people"], "'$$people' holds the metadata of 'people'; use that name"),
        (["meta", "set", "people"], "nothing to change"),
        (
            ["meta", "set", "people", "--replace", "--max-count", "5"],
            "--replace takes all metadata from standard input",
        ),
        (["meta", "set", "people", "--max-count", "0"], "--max-count"),
        (["meta", "set", "people", "--max-count", "many"], "it must be a whole number or none, not 'many'."),
        (["meta", "set", "people", "--max-count", "9" * 100], "--max-count"),
        (["meta", "set", "people", "--max-age", "0"], "--max-age"),
        (["meta", "set", "people", "--max-age", "999999999999d"], "--max-age"),
        (
            ["meta", "set", "people", "--max-age", "1w"],
            "it must be seconds, or like 90s, 15m, 12h, 7d, or none, not '1w'",
        ),
        (["meta", "set", "people", "--custom", "owner=Pera"], "it must be KEY=JSON, not 'owner=Pera'"),
        (["meta", "set", "people", "--custom", "$maxCount=5"], "'$maxCount' has its own argument, --max-count"),
        (["import", "--stream", "$all"], "it is the log of all streams"),
        (["import", "--expected", "-1"], "any, no-stream, exists"),
        (["report", "--sort", "age"], "'age' is not one of"),
        (["report", "--top", "0"], "--top"),
        (
            ["serve", "--as", "1.0"],
            "1.0",
        ),
        (["completion", "tcsh"], "'tcsh' is not one of"),
        (["demo", "/no/such/folder"], "does not exist"),
        (["read", "people", "--url", "eventstore://localhost?colour=red"], "unknown option 'colour'"),
    ],
)
def test_a_command_that_cannot_be_meant(cli, arguments, words):
    result = cli(*arguments)
    assert result.code == 2
    assert result.out == ""
    assert words in " ".join(result.err.split())
    assert "--help" in result.err


def test_no_error_shows_the_password(cli):
    for url in ("evenstore://admin:sesame@localhost", "eventstore://admin:sesame@localhost:99999"):
        result = cli("read", "people", "--url", url)
        assert result.code == 2
        assert "sesame" not in result.out + result.err


def test_a_name_that_utf_8_cannot_say(cli):
    result = cli("read", "caf\udce9")
    assert result.code == 2
    assert "UTF-8 cannot encode it" in result.err


# --- exit codes


def test_a_wrong_password(cli, server):
    result = cli("read", "people", "--url", server.admin_url.replace("changeit", "sesame"))
    assert (result.code, result.out) == (4, "")
    assert "TRIO_EXTREME_PASSWORD" in result.err
    assert "sesame" not in result.err


@pytest.mark.parametrize("command", ["read", "watch"])
def test_who_may_not(cli, server, command):
    result = cli(command, "$all")
    assert (result.code, result.out) == (4, "")
    assert f"Try: the same command with --url {server.url.replace('//', '//admin@')}" in result.err


def test_a_stream_that_is_not_there(cli):
    result = cli("read", "it's")
    assert (result.code, result.out) == (1, "")
    assert "does not exist" in result.err
    assert """Try: trio-extreme watch 'it'"'"'s', which waits""" in result.err


def test_what_to_try_next_goes_to_the_same_server(cli, server):
    result = cli("read", "people", "--url", server.admin_url)
    assert f"trio-extreme watch people --url {server.url.replace('//', '//admin@')}, which" in result.err


def test_a_stream_that_is_gone_for_ever(cli, server):
    server.append("people", NewEvent("born"))
    server.delete("people", hard=True)
    for arguments in (["read", "people"], ["watch", "people"]):
        result = cli(*arguments)
        assert (result.code, result.out) == (1, "")
        assert "another name" in result.err


TARGET = Target(Settings(), "", "people")


def test_errors_that_are_hard_to_provoke():
    assert explain(ConnectionLost("gone"), TARGET) == (3, "gone", "the same command again when the server is back")
    assert explain(SubscriptionDropped("slow", None), TARGET)[0] == 1
    assert "master" in explain(NotMaster("no master", None), TARGET)[2]
    assert explain(ExceptionGroup("two", [ConnectionLost("gone"), OSError("x")]), TARGET)[0] == 3
    assert "read people" in explain(OutcomeUnknown("odd"), TARGET)[2]
    assert explain(OutcomeUnknown("odd"), Target(Settings())) == (1, "odd", "the same command again")
    assert explain(OSError("no space left"), None) == (1, "no space left", "")
    assert explain(TrioExtremeError("odd"), TARGET) == (1, "odd", "the same command again")
    assert explain(CommandFailed("no", "yes", 7), None) == (7, "no", "yes")


@pytest.mark.parametrize(
    ("error", "command"),
    [
        (EventNotFound("people", 7), "trio-extreme read people --backwards --count 1"),
        (UserNotFound("jane"), "trio-extreme user list"),
        (UserExists("jane doe"), "trio-extreme user reset-password 'jane doe'"),
        (ProjectionNotFound("mine"), "trio-extreme projection list"),
        (ProjectionsNotRunning(), "trio-extreme serve --projections"),
        (MetadataUnreadable("people", 0, "no JSON"), "trio-extreme read '$$people' --backwards --count 1"),
        (FrameTooLarge("too large", 9, 8), "the same command with fewer or smaller events at a time"),
    ],
)
def test_what_to_try_next(error, command):
    assert explain(error, TARGET)[2].startswith(command)


def test_a_bug_of_ours_is_a_sentence_too():
    code, sentence, hint = explain(ZeroDivisionError("division by zero"), TARGET)
    assert (code, sentence) == (1, "this is a bug of trio-extreme: ZeroDivisionError: division by zero")
    assert "TRIO_EXTREME_DEBUG" in hint


def test_ipv6_addresses_stand_in_brackets():
    assert Target(Settings(host="::1")).url_for("") == "'eventstore://[::1]:1113'"


# --- passwords


def test_the_password_comes_from_the_environment(cli, server, monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "changeit")
    url = server.url.replace("//", "//admin@")
    assert cli("read", "$all", "--count", "1", "--url", url).code == 0
    monkeypatch.setenv("TRIO_EXTREME_URL", url)
    assert cli("read", "$all", "--count", "1").code == 0


def test_a_password_the_protocol_cannot_say(cli, server, monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "x" * 300)
    result = cli("read", "people", "--url", server.url.replace("//", "//admin@"))
    assert result.code == 2
    assert "255" in result.err


def test_without_a_terminal_it_is_not_asked_for(cli, server):
    result = cli("read", "people", "--url", server.url.replace("//", "//admin@"))
    assert result.code == 2
    assert "set TRIO_EXTREME_PASSWORD" in result.err


def test_at_a_terminal_it_is_asked_for_and_not_shown(server):
    server.append("people", NewEvent("born"))
    url = server.url.replace("//", "//admin@")
    with at_terminal("read", "$all", "--count", "1", "--format", "%s\\n", "--url", url) as process:
        assert process.stdin is not None
        # The space is written once the echo is off, and what was typed before is thrown away.
        assert b"Password of admin at " in read_until(process.stdout, b": ")
        process.stdin.write(b"changeit\n")
        process.stdin.flush()
        result = shown(process)
    assert result.code == 0
    assert "people" in result.out
    assert "changeit" not in result.out


# --- signals and pipes


@pytest.mark.parametrize(("signum", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
@pytest.mark.parametrize("command", [["watch", "people"], ["serve", "--port", "0"], ["append", "people"]])
def test_a_signal_ends_it_quietly(server, command, signum, code):
    more = [] if command[0] == "serve" else ["--url", server.url]
    with started(*command, *more, stdin=subprocess.PIPE) as process:
        if command[0] == "append":
            # Once it has appended it surely waits for more.
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(b'{"type": "born"}\n')
            process.stdin.flush()
            process.stdout.readline()
        else:
            read_until(process.stderr, b"Ctrl-C ends")
        process.send_signal(signum)
        result = finished(process)
    assert result.code == code
    assert "Error" not in result.err


TWICE = """
import os, signal, trio
from trio_extreme.cli.shared.running import run

async def stubborn():
    os.kill(os.getpid(), signal.SIGINT)
    try:
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            os.kill(os.getpid(), signal.SIGINT)
            await trio.sleep_forever()

run(stubborn)
"""


def test_a_second_signal_kills():
    assert python(TWICE).code == -signal.SIGINT


def test_an_error_on_the_way_out_does_not_hide_the_interruption():
    code = TWICE.replace("with trio.CancelScope(shield=True):", "raise ValueError").split("            os.kill")[0]
    assert python(code + "\nimport sys; sys.exit(run(stubborn))").code == 130


def test_where_bugs_are_looked_for_they_have_a_traceback():
    code = "from trio_extreme.cli.shared.running import run; run(lambda: 1 / 0)"
    environment = {**os.environ, "TRIO_EXTREME_DEBUG": "1"}
    with started(program=[sys.executable, "-c", code], env=environment) as process:
        _, err = process.communicate(timeout=TIMEOUT)
    assert b"ZeroDivisionError" in err


def test_who_has_seen_enough_ends_it_quietly(server):
    server.append("people", *[NewEvent("born", b"x" * 1000) for _ in range(1000)])
    with started("read", "people", "--url", server.url) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.stderr is not None
        assert process.stderr.read() == b""
        assert process.wait(TIMEOUT) == 0


def test_a_full_disk_is_told(server):
    server.append("people", NewEvent("born"))
    with Path("/dev/full").open("wb") as full, started("read", "people", "--url", server.url, stdout=full) as process:
        result = finished(process)
    assert result.code == 1
    assert "No space left" in result.err


@pytest.mark.parametrize(
    ("closed", "words"), [(">&-", "standard output is closed"), ("<&-", "standard input is closed")]
)
def test_a_closed_descriptor_is_not_taken_for_a_socket(server, closed, words):
    program = ["sh", "-c", f'exec "$@" {closed}', "sh", sys.executable, "-m", "trio_extreme"]
    with started("append", "people", "--url", server.url, program=program) as process:
        assert process.stderr is not None
        err = process.stderr.read().decode()
        assert process.wait(TIMEOUT) == 1
    assert words in err


@pytest.mark.long
def test_a_slow_reader_does_not_cost_the_connection(server):
    """Standard output is full for longer than the server waits for a heartbeat."""
    server.append("people", *[NewEvent("born", b"x" * 1000) for _ in range(1000)])
    with started("read", "people", "--url", f"{server.url}?page_size=100", "--raw") as process:
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(4)
        result = finished(process)
    assert result.code == 0
    assert len(result.lines) == 1000


def test_attempts_that_failed_are_shown_at_a_terminal():
    with at_terminal("read", "people", "--url", "eventstore://127.0.0.1:1?first_attempts=2") as process:
        result = shown(process)
    assert result.code == 3
    assert "attempt 1 to connect" in result.out


def test_it_runs_as_a_module_and_by_its_name():
    with started("--version") as process:
        module = finished(process)
    with started(program=[str(Path(sys.executable).parent / "trio-extreme"), "--version"]) as process:
        script = finished(process)
    assert module == script
    assert module.code == 0


# --- where nothing listens, or something else


@pytest.fixture
def closed_port():
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        yield taken.getsockname()[1]


@pytest.mark.parametrize(
    "command",
    [
        *("read s", "watch s", "append s x", "import -", "export s", "delete s --yes", "meta get s", "report"),
        *("group create s g", "group list", "user list", "projection list", "parked s", "ping", "gossip", "doctor"),
    ],
)
def test_every_command_says_at_once_that_nothing_listens_and_how_to_start_a_node(cli, closed_port, command):
    before = time.monotonic()
    result = cli(*command.split(), "--url", f"localhost:{closed_port}?http_port={closed_port}")
    assert time.monotonic() - before < 1
    assert result.code == 3
    assert "trio-extreme serve" in result.err
    if command in ("group list", "user list", "projection list"):
        assert f"nothing listens at localhost:{closed_port}, the web interface of the server" in result.err
        assert "TCP" not in result.err


def test_the_port_of_a_web_interface_is_recognised(cli, server):
    result = cli("read", "people", "--url", f"127.0.0.1:{server.settings.http_port}")
    assert (result.code, result.out) == (3, "")
    assert "is the web interface of a server, and this command needs its TCP port" in result.err
    assert "serve" not in result.err.replace("server", "")


def test_also_if_it_is_silent_until_a_whole_request_has_come(cli):
    """As real servers are."""

    def answer(listener):
        with contextlib.suppress(OSError):
            while True:
                connection, _ = listener.accept()
                connections.append(connection)
                threading.Thread(target=talk, args=[connection]).start()

    def talk(connection):
        received = b""
        with contextlib.suppress(OSError):
            while b"\r\n\r\n" not in received and (chunk := connection.recv(1000)):
                received += chunk
            if received.startswith(b"GET "):
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    connections = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=answer, args=[listener])
        thread.start()
        before = time.monotonic()
        result = cli("read", "people", "--url", f"127.0.0.1:{listener.getsockname()[1]}")
        assert time.monotonic() - before < 4
        listener.shutdown(socket.SHUT_RDWR)
        thread.join()
    for connection in connections:
        connection.close()
    assert result.code == 3
    assert "is the web interface of a server" in result.err
