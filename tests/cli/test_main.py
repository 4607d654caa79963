"""Behaviour that all commands share: usage, errors and exit codes, passwords, signals and pipes."""

import os
import signal
import sys
import threading
import time
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer

import click
import pytest
import trio

from tests.cli.shell import PROGRAM, TIMEOUT, InThread, Subprocess, run, run_on_terminal
from tests.support.systems import needs_sh, needs_signals
from trio_extreme import Connection, NewEvent, __version__, errors
from trio_extreme.cli.root import commands
from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.explaining import explain
from trio_extreme.cli.shared.target import PROBE_AFTER, Target
from trio_extreme.model.settings import Settings

pytestmark = pytest.mark.slow


def python(code):
    with Subprocess(program=[sys.executable, "-c", code]) as command:
        return command.finish()


# --- missing packages


@pytest.mark.parametrize("missing", ["click", "rich"])
def test_a_missing_extra_is_reported_in_one_sentence(missing):
    result = python(f"import sys; sys.modules[{missing!r}] = None; from trio_extreme.cli import main; main()")
    result.assert_fails(2, f"needs {missing}, which is not installed", "pip install click rich")
    assert result.err.count("\n") == 2


# --- usage


def test_without_a_command_all_commands_are_listed():
    run().assert_fails(2, *(f"\n  {name} " for name in commands.commands))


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
        # Without a metavar, click shows the name of the parsing function.
        assert "PARSE" not in text, path


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("append $all", "it is the log of all streams"),
        ("append people --expected -1", "any, no-stream, exists"),
        ("append people --batch 0", "--batch"),
        ("completion tcsh", "'tcsh' is not one of"),
        ("delete $all --yes", "it is the log of all streams"),
        ("delete people --yes --expected exists", "any, no-stream, or the number"),
        ("demo /no/such/folder", "does not exist"),
        ("export $all people", "$all contains all streams"),
        ("export people --exclude-system", "--exclude-system is for $all"),
        ("export people --from end", "there is nothing after the end"),
        ("export $all --from 5", "$all has no event numbers"),
        ("export", "Missing argument"),
        (
            "group create jobs slow --read-batch-size 500",
            "--read-batch-size (500) must be less than --buffer-size (500)",
        ),
        ("group create jobs slow --start-from -3", "--start-from"),
        ("group create jobs slow --named-consumer-strategy random", "--named-consumer-strategy"),
        ("group create jobs slow --message-timeout 0", "--message-timeout"),
        ("group create jobs slow --checkpoint-min-count x", "--checkpoint-min-count"),
        ("group create jobs ''", "Invalid value"),
        ("group", "replay-parked"),
        ("import --stream $all", "it is the log of all streams"),
        ("import --expected -1", "any, no-stream, exists"),
        ("meta get $$people", "'$$people' holds the metadata of 'people'; use that name"),
        ("meta set people", "nothing to change"),
        ("meta set people --replace --max-count 5", "--replace takes all metadata from standard input"),
        ("meta set people --max-count 0", "--max-count"),
        ("meta set people --max-count many", "it must be a whole number or none, not 'many'."),
        ("meta set people --max-count " + "9" * 100, "--max-count"),
        ("meta set people --max-age 0", "--max-age"),
        ("meta set people --max-age 999999999999d", "--max-age"),
        ("meta set people --max-age 1w", "it must have a unit, as in 90s, 15m, 12h or 7d, or be none, not '1w'"),
        ("meta set people --custom owner=Pera", "it must be KEY=JSON, not 'owner=Pera'"),
        ("meta set people --custom $maxCount=5", "'$maxCount' has its own argument, --max-count"),
        ("meta", "Commands:"),
        ("parked odd --to x", "--to needs replay"),
        ("parked odd replay --to x", "replay needs the numbers of links"),
        ("parked odd replay 1", "replay needs the numbers of links"),
        ("parked odd replay 1 --to odd", "where the events are parked"),
        ("parked odd replay 1 --to x --show 1", "use one of them"),
        ("parked odd replay -1 --to x", "-1"),
        ("parked odd repeat 1", "'repeat' is not"),
        ("raed", "No such command"),
        ("read", "Missing argument"),
        ("read ''", "single quotes: '$all'"),
        ("read people --from yesterday", "not 'yesterday'"),
        ("read people --from C:1/P:1", "positions are for '$all'"),
        ("read $all --from 5", "$all has no event numbers"),
        ("read people --from end", "trio-extreme watch"),
        ("read people --from -5 --backwards", "use --backwards --count 5"),
        (f"read people --from {2**63}", "it must be a number"),
        ("read people --count 0", "--count"),
        ("read people --raw --json", "exclude each other"),
        ("read people --format '%n %q'", "'%q' is unknown"),
        ("read people --format 100%", "'%' is unknown"),
        ("read people --format '\\x'", "'\\\\x' is unknown"),
        ("read people --url eventstore://localhost?colour=red", "unknown option 'colour'"),
        ("read caf\udce9", "UTF-8 cannot encode it"),
        ("read people --filter-types a", "are for '$all'. In a stream, use --types."),
        ("read $all --filter-types a --filter-streams b", "but not both; use --types"),
        ("read $all --filter-types ''", "it must be prefixes with commas"),
        ("read $all --filter-streams //", "not '//'"),
        ("report --sort age", "'age' is not one of"),
        ("report --top 0", "--top"),
        ("serve --as 1.0", "1.0"),
        ("serve --cluster 3 --persist x.db", "--persist does not work with --cluster."),
        ("serve --cluster 3 --projections", "--projections does not work"),
        ("serve --cluster 3 --gossip-on-single-node", "--gossip-on-single-node does not"),
        ("serve --cluster 3 --http-port none", "--http-port none does not"),
        ("serve --cluster 3 --http-port x", "Invalid value for '--http-port'"),
        ("user create mary", "there is no new password, and no terminal to ask for it: set TRIO_EXTREME_NEW_PASSWORD"),
        ("user create mary --password-stdin", "the new password is empty"),
        ("user delete joe", "add --yes"),
        ("user update joe", "nothing to change"),
        ("user update joe --group a --no-groups", "contradict each other"),
        ("watch people --exit-at-end", "there is nothing stored after the end"),
        ("watch $all --filter-streams ' , '", "not ' , '"),
    ],
)
def test_wrong_usage_exits_with_2_and_says_why(cli, line, message):
    cli(line).assert_fails(2, message, "--help")


def test_a_group_on_the_log_over_tcp_names_the_url_that_it_needs(cli):
    cli("group create $all slow").assert_fails(1, "only over gRPC", "esdb://")


def test_no_error_shows_the_password(cli):
    for url in ("evenstore://admin:sesame@localhost", "eventstore://admin:sesame@localhost:99999"):
        result = cli("read people --url", url)
        assert result.code == 2
        assert "sesame" not in result.out + result.err


# --- exit codes


def test_a_wrong_password_exits_with_4(cli, server):
    result = cli("read people --url", server.admin_url.replace("changeit", "sesame"))
    result.assert_fails(4, "TRIO_EXTREME_PASSWORD")
    assert "sesame" not in result.err


@pytest.mark.parametrize(
    "command", ["read $all", "watch $all", "export $all", "report", "group create s g", "group parked s g"]
)
def test_denied_access_suggests_the_admin(cli, server, command):
    cli(command).assert_fails(4, f"Try: the same command with --url eventstore://admin@{server.address}")


def test_a_missing_stream_suggests_watching_it(cli):
    cli("read", "it's").assert_fails(1, "does not exist", """Try: trio-extreme watch 'it'"'"'s', which waits""")


def test_a_suggestion_names_the_same_server(cli, server):
    result = cli("read people --url", f"admin:changeit@{server.address}")
    assert f"trio-extreme watch people --url eventstore://admin@{server.address}, which" in result.err


def test_a_hard_deleted_stream_suggests_another_name(cli, server):
    server.append("people", NewEvent("born"))
    exported = cli("export people").out
    server.delete("people", hard=True)
    for command in ("read people", "watch people", "import"):
        cli(command, stdin=exported).assert_fails(1, "deleted for ever", "another name")


TARGET = Target(Settings(), "", "people")


def test_rare_errors_have_exit_codes_and_suggestions():
    lost = errors.ConnectionLost("gone")
    assert explain(lost, TARGET) == (3, "gone", "the same command again when the server is back")
    assert explain(errors.SubscriptionDropped("slow", None), TARGET)[0] == 1
    assert "master" in explain(errors.NotMaster("no master", None), TARGET)[2]
    assert explain(ExceptionGroup("two", [lost, OSError("x")]), TARGET)[0] == 3
    assert "read people" in explain(errors.OutcomeUnknown("odd"), TARGET)[2]
    assert explain(errors.OutcomeUnknown("odd"), Target(Settings())) == (1, "odd", "the same command again")
    assert explain(OSError("no space left"), None) == (1, "no space left", "")
    assert explain(errors.TrioExtremeError("odd"), TARGET) == (1, "odd", "the same command again")
    assert explain(CommandFailed("no", "yes", 7), None) == (7, "no", "yes")


@pytest.mark.parametrize(
    ("error", "command"),
    [
        (errors.EventNotFound("people", 7), "trio-extreme read people --backwards --count 1"),
        (errors.UserNotFound("jane"), "trio-extreme user list"),
        (errors.UserExists("jane doe"), "trio-extreme user reset-password 'jane doe'"),
        (errors.ProjectionNotFound("mine"), "trio-extreme projection list"),
        (errors.ProjectionsNotRunning(), "trio-extreme serve --projections"),
        (errors.MetadataUnreadable("people", 0, "no JSON"), "trio-extreme read '$$people' --backwards --count 1"),
        (errors.FrameTooLarge("too large", 9, 8), "the same command with fewer or smaller events at a time"),
    ],
)
def test_an_error_suggests_a_command(error, command):
    assert explain(error, TARGET)[2].startswith(command)


def test_a_bug_is_reported_in_a_sentence():
    code, sentence, hint = explain(ZeroDivisionError("division by zero"), TARGET)
    assert (code, sentence) == (1, "this is a bug of trio-extreme: ZeroDivisionError: division by zero")
    assert "TRIO_EXTREME_DEBUG" in hint


def test_ipv6_addresses_are_in_brackets():
    assert Target(Settings(host="::1")).url_for("") == "'eventstore://[::1]:1113'"


# --- passwords


def test_the_password_comes_from_the_environment(cli, server, monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "changeit")
    url = f"admin@{server.address}"
    assert cli("read $all --count 1 --url", url).code == 0
    monkeypatch.setenv("TRIO_EXTREME_URL", url)
    assert cli("read $all --count 1").code == 0


def test_too_long_a_password_is_a_usage_error(cli, server, monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "x" * 300)
    cli("read people --url", f"admin@{server.address}").assert_fails(2, "255")


def test_without_a_terminal_a_missing_password_is_a_usage_error(cli, server):
    cli("read people --url", f"admin@{server.address}").assert_fails(2, "set TRIO_EXTREME_PASSWORD")


def test_the_password_is_asked_for_without_echo(server):
    server.append("people", NewEvent("born"))
    with Subprocess(f"read $all --count 1 --format %s --url admin@{server.address}", terminal=True) as command:
        # The space is written once the echo is off, and earlier input is discarded.
        command.wait_for(f"Password of admin at {server.address}: ")
        command.type("changeit\n")
        result = command.finish()
    assert result.code == 0
    assert "people" in result.out
    assert "changeit" not in result.out


# --- signals and pipes


@pytest.mark.parametrize(("signum", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
@pytest.mark.parametrize("line", ["watch people", "serve --port 0", "append people"])
def test_a_signal_ends_a_command_quietly(server, line, signum, code):
    with Subprocess(line) as command:
        if line.startswith("append"):
            command.type('{"type": "born"}\n')
            command.wait_for("\n", command.stdout)
        else:
            command.wait_for("Ctrl-C ends")
        result = command.interrupt(signum)
    assert result.code == code
    assert "Error" not in result.err


TWO_SIGNALS = """
import os, signal, trio
from trio_extreme.cli.shared.closed_pipe import ClosedPipe
from trio_extreme.cli.shared.running import run

async def stubborn():
    os.kill(os.getpid(), signal.SIGINT)
    try:
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            os.kill(os.getpid(), signal.SIGINT)
            await trio.sleep_forever()

run(stubborn, ClosedPipe.FAIL)
"""


@needs_signals
def test_a_second_signal_kills():
    assert python(TWO_SIGNALS).code == -signal.SIGINT


def test_an_error_during_cleanup_does_not_hide_the_interruption(server, monkeypatch):
    async def fail_when_cancelled(_conn):
        try:
            click.echo("waiting", err=True)
            await trio.sleep_forever()
        finally:
            raise ValueError

    monkeypatch.setattr(Connection, "ping", fail_when_cancelled)
    with InThread("ping") as command:
        command.wait_for("waiting")
        assert command.interrupt() == (130, "", "waiting\n")


def test_the_debug_variable_lets_a_bug_raise(cli, monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_DEBUG", "1")
    monkeypatch.setattr(Connection, "ping", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        cli("ping")


def test_arguments_are_not_expanded(cli, monkeypatch):
    """On Windows, click can replace variables and wildcards in the arguments of the process."""
    monkeypatch.setenv("NAME", "Pera")
    data = '["$NAME", "%NAME%", "$$"]'
    with Subprocess("append people *", data) as command:
        assert command.finish().code == 0
    assert cli("read people").values("type", "data") == [("*", ["$NAME", "%NAME%", "$$"])]


def test_a_closed_pipe_ends_reading_quietly(server):
    server.append("people", *[NewEvent("born", b"x" * 1000) for _ in range(1000)])
    with Subprocess("read people") as command:
        command.stdout.readline()
        command.stdout.close()
        assert command.finish() == (0, "", "")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="only Linux has /dev/full")
def test_a_full_disk_is_reported(cli, server):
    server.append("people", NewEvent("born"))
    with Path("/dev/full").open("wb") as full:
        cli("read people", stdout=full).assert_fails(1, "No space left")


@pytest.mark.parametrize(("redirection", "name"), [(">&-", "output"), ("<&-", "input")])
@needs_sh
def test_a_closed_descriptor_is_reported(server, redirection, name):
    """Otherwise a socket would get its number."""
    with Subprocess("append people", program=["sh", "-c", f'exec "$@" {redirection}', "sh", *PROGRAM]) as command:
        command.finish().assert_fails(1, f"standard {name} is closed")


@pytest.mark.long
def test_a_slow_reader_does_not_cost_the_connection(server):
    """Standard output is full for longer than the server waits for a heartbeat."""
    server.append("people", *[NewEvent("born", b"x" * 1000) for _ in range(1000)])
    with InThread("read people --raw --url", f"{server.url}?page_size=100") as command:
        # Real pipes and sockets rule out a mock clock. The server gives up after 3 s.
        time.sleep(4)
        result = command.finish()
    assert (result.code, len(result.lines)) == (0, 1000)


def test_failed_attempts_are_shown_on_a_terminal(closed_port):
    result = run_on_terminal(f"read people --url 127.0.0.1:{closed_port}?first_attempts=2")
    assert result.code == 3
    assert "attempt 1 to connect" in result.out


def test_the_installed_script_prints_the_version():
    with Subprocess("--version", program=[Path(sys.executable).parent / "trio-extreme"]) as command:
        assert command.finish() == (0, f"trio-extreme, version {__version__}{os.linesep}", "")


# --- wrong ports


@pytest.mark.parametrize(
    "command",
    [
        *("read s", "watch s", "append s x", "import -", "export s", "delete s --yes", "meta get s", "report"),
        *("group create s g", "group list", "user list", "projection list", "parked s", "ping", "gossip", "doctor"),
    ],
)
def test_a_closed_port_is_reported_at_once_with_how_to_start_a_node(closed_port, command):
    before = time.monotonic()
    result = run(command, "--url", f"localhost:{closed_port}?http_port={closed_port}")
    assert time.monotonic() - before < 1
    assert "trio-extreme serve" in result.err
    assert result.code == 3
    if command in ("group list", "user list", "projection list"):
        assert f"nothing listens at localhost:{closed_port}, the web interface of the server" in result.err
        assert "Try: ?http_port= in --url" in result.err
        assert "TCP" not in result.err


def test_the_port_of_a_web_interface_is_recognised(cli, server):
    result = cli("read people --url", f"127.0.0.1:{server.http_port}")
    result.assert_fails(3, "is the web interface of a server, and this command needs its TCP port")
    assert "serve" not in result.err.replace("server", "")


def test_a_web_interface_that_ignores_frames_is_recognised(monkeypatch):
    class SilentUntilHttp(BaseRequestHandler):
        def handle(self):
            while chunk := self.request.recv(1000):
                if chunk.startswith(b"GET "):
                    self.request.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    monkeypatch.setattr("trio_extreme.cli.shared.target.PROBE_AFTER", 0.05)
    with ThreadingTCPServer(("127.0.0.1", 0), SilentUntilHttp) as web:
        threading.Thread(target=web.serve_forever, args=[0.01], daemon=True).start()
        before = time.monotonic()
        result = run(f"read people --url 127.0.0.1:{web.server_address[1]}")
        web.shutdown()
    assert time.monotonic() - before + PROBE_AFTER < 4
    result.assert_fails(3, "is the web interface of a server")


def test_a_write_that_a_command_in_a_thread_abandons_does_not_reach_the_next_command(server, monkeypatch):
    server.append("people", NewEvent("born", b"late"))
    write_some, has_written = output._write_some, threading.Event()

    def write_late(data):
        output.notice("writing")
        time.sleep(0.3)  # A loaded machine, on which the thread does not run while the command ends.
        try:
            return write_some(data)
        finally:
            has_written.set()

    monkeypatch.setattr(output, "_write_some", write_late)
    with InThread("read people --raw") as command:
        command.wait_for("writing")
        command.interrupt()
    monkeypatch.setattr(click.Command, "main", lambda *_, **__: sys.exit(0 if has_written.wait(TIMEOUT) else 1))
    assert run() == (0, "", "")
