"""`trio-extreme watch`."""

import signal
from contextlib import contextmanager
from unittest.mock import ANY

import pytest

from tests.cli.shell import InThread, Server, Subprocess, numbered
from tests.support.systems import needs_signals
from trio_extreme import NewEvent


@contextmanager
def watching(line, **options):
    with InThread(f"watch {line}", **options) as command:
        command.wait_for("caught up; new events follow as they are written")
        yield command


def test_only_new_events_are_printed_by_default(server):
    server.append("people", NewEvent("before"))
    with InThread("watch people --count 2") as command:
        command.wait_for(f"watching people at {server.address}")
        server.append("others", NewEvent("elsewhere"))
        server.append("people", NewEvent("first"), NewEvent("second"), NewEvent("third"))
        result = command.finish()
    assert result.values("number", "type") == [(1, "first"), (2, "second")]
    # Events that are read in a page, and not pushed, have no position.
    assert all(position is None or position.startswith("C:") for (position,) in result.values("position"))


def test_types_select_new_events_of_the_log(admin, server):
    server.append("one", NewEvent("before"))
    with InThread("watch $all --types b* --count 2") as command:
        command.wait_for(f"watching $all at {server.address} from now on; Ctrl-C ends\n")
        server.append("one", NewEvent("a"), NewEvent("b"))
        server.append("two", NewEvent("c"), NewEvent("bb"), NewEvent("b"))
        assert command.finish().values("stream", "type") == [("one", "b"), ("two", "bb")]


def test_a_hard_deletion_ends_watching(server):
    server.append("people", NewEvent("before"))
    with watching("people --raw") as command:
        server.append("people", NewEvent("x", b"last words"))
        server.delete("people", hard=True)
        result = command.finish()
    assert (result.code, result.out) == (1, "last words\n")
    assert "deleted for ever" in result.err


# --- start and end


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--from start", "0123456789"),
        ("--from 0", "0123456789"),
        ("--from 7", "789"),
        ("--from 10", ""),
        ("--from -3", "789"),
        ("--from -100", "0123456789"),
        ("--from start --count 3", "012"),
        ("--from start --count 10", "0123456789"),
        ("--from -5 --count 2", "56"),
        ("--from start --types odd", "13579"),
        ("--from 2 --types odd --count 2", "35"),
        ("--from start --types none", ""),
    ],
)
def test_exit_at_end_prints_the_selected_stored_events(cli, server, options, expected):
    server.append("people", *numbered(10))
    result = cli("watch people --exit-at-end --format %d", *options.split())
    assert (result.code, result.out) == (0, expected)


def test_new_events_follow_stored_ones(server):
    server.append("people", *numbered(3))
    with watching("people --from 1 --count 4 --format %d") as command:
        command.wait_for("from 1; Ctrl-C ends\ncaught up")
        server.append("people", *numbered(3, first=3))
        assert command.finish() == (0, "1234", ANY)


@pytest.mark.parametrize(("start", "expected"), [("start", "01201"), ("-3", "201")])
def test_from_selects_stored_events_of_the_log(admin, server, start, expected):
    server.append("a", *numbered(3))
    server.append("b", *numbered(2))
    assert admin("watch $all --types odd,even --format %d --exit-at-end --from", start).out == expected


def test_from_accepts_a_printed_position(admin, server):
    server.append("a", *numbered(3))
    position = admin("read $all --types odd").json()["position"]
    for start in (position, f"{position}+"):
        assert admin("watch $all --types odd,even --format %d --exit-at-end --from", start) == (0, "12", ANY)


# --- notices


def test_a_missing_stream_is_waited_for(server):
    with InThread("watch people --from start --count 1 --raw") as command:
        command.wait_for("the stream does not exist; waiting for its first event\n")
        server.append("people", NewEvent("born", b"at last"))
        assert command.finish() == (0, "at last\n", ANY)


def test_a_start_past_the_end_is_reported_once(cli, server):
    server.append("people", *numbered(3))
    result = cli("watch people --from 9 --exit-at-end")
    assert (result.code, result.out) == (0, "")
    assert result.err.count("past the server's end; its last event is 2") == 1


@pytest.mark.slow
def test_a_slow_reader_is_warned_and_loses_nothing(server):
    with watching(f"people --count 5000 --raw --url {server.url}?buffer_events=10") as command:
        # This is more than the pipe holds, and nobody reads it yet.
        for _ in range(10):
            server.append("people", *[NewEvent("x", b"x" * 100)] * 500)
        result = command.finish()
    assert (result.code, result.out) == (0, ("x" * 100 + "\n") * 5000)
    assert "events come faster than they are printed" in result.err


# --- lost connections and signals


@pytest.mark.slow
def test_watching_survives_a_restart_of_the_server(server):
    with watching("people --count 3 --format %d") as command:
        server.append("people", *numbered(1))
        server.restart(down=0.3)
        notices = command.wait_for("connected again; nothing was missed\ncaught up")
        server.append("people", *numbered(2, first=1))
        assert command.finish() == (0, "012", ANY)
    lost, failed, *_ = notices.partition("as they are written\n")[2].splitlines()
    assert "connecting again in" in lost
    assert f"attempt 1 to connect to {server.address} failed" in failed


def test_a_reset_of_the_server_ends_it_with_a_remedy(server):
    server.append("people", *numbered(3))
    with watching("people") as command:
        server.stop()
        empty = Server(port=server.port)
        try:
            result = command.finish()
        finally:
            empty.stop()
    assert result.code == 1
    assert "it was reset or restored" in result.err
    assert "Run the command again" in result.err


def test_events_appended_while_offline_are_printed(server):
    # The command waits before it connects again, and `server.append` does not.
    with watching(f"people --count 4 --format %d --url {server.url}?reconnect_delay=0.5") as command:
        server.append("people", *numbered(1))
        server.restart()
        server.append("people", *numbered(3, first=1))
        assert command.finish() == (0, "0123", ANY)


def test_a_lost_connection_is_reported_once_on_a_terminal(server):
    with watching("people --count 1", terminal=True) as command:
        server.restart()
        server.append("people", NewEvent("born"))
        result = command.finish()
    assert (result.code, result.out.count("connecting again in")) == (0, 1)
    assert "born" in result.out


def test_the_last_failed_attempt_exits_with_3(server):
    with watching(f"people --url {server.url}?max_attempts=2&reconnect_delay=0") as command:
        server.stop()
        command.finish().assert_fails(3, "Try: ")


@pytest.mark.parametrize("offline", [False, True])
def test_ctrl_c_ends_watching_at_once(server, offline):
    # A command that waited for one of these timers would not end during the test.
    timers = ["reconnect_delay", "max_reconnect_delay", "attempt_timeout", "operation_timeout", "close_timeout"]
    query = "&".join(f"{timer}=3600" for timer in timers)
    with watching(f"people --url {server.url}?{query}") as command:
        if offline:
            server.stop()
            command.wait_for("connecting again")
        result = command.interrupt()
    assert (result.code, result.out) == (130, "")
    assert "Error:" not in result.err


@pytest.mark.slow
@needs_signals
def test_ctrl_c_ends_watching_while_the_output_is_full(server):
    server.append("people", *[NewEvent("x", b"x" * 1000)] * 500)
    with Subprocess("watch people --from start --raw") as command:
        command.wait_for("x", command.stdout)
        command.process.send_signal(signal.SIGINT)
        assert command.wait() == 130
