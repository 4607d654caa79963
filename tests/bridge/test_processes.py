"""Forks, exits and Ctrl-C, in the processes of programs.py."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.bridge_apis import NEVER_CLOSES, rest_of_group, write
from tests.support.systems import needs_fork, needs_proc, needs_signals

pytestmark = pytest.mark.slow

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))]


@pytest.fixture
def run(settings):
    """Run a program, which must succeed without a word on stderr, and return what it has printed."""
    # By name: a child must not wait for a thread of the parent to look it up.
    scheme, query = ("kurrentdb", "?tls=false") if settings.grpc else ("tcp", "")
    url = f"{scheme}://admin:changeit@localhost:{settings.port}{query}"

    def run(name, *args, program=None):
        own_url = url if settings.grpc else f"{url}?http_port={settings.http_port}"
        command = [
            sys.executable,
            # A program that ends without closing gets no warning.
            *(["-W", "always::ResourceWarning:trio_extreme.bridge.lifecycle"] if program else []),
            *(["-c", program] if program else ["-m", "tests.bridge.programs"]),
            name,
            own_url,
            *map(str, args),
        ]
        done = subprocess.run(
            command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=90, check=False
        )
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return done.stdout.strip()

    return run


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@needs_fork
def test_a_child_gets_its_own_connection_and_the_parent_keeps_its(run, settings):
    write(settings, 2, group=True)
    assert run("fork") == "[1, 2, 3, 3]"
    assert rest_of_group(settings) == ([0, 1, 2, 3], [])


@needs_fork
def test_a_fork_without_hooks_is_noticed(run):
    assert run("fork_without_hooks") == "1 0"


@needs_fork
def test_opening_leaves_no_idle_thread_for_a_fork_to_inherit(run):
    assert run("threads_after_opening") == "MainThread trio_extreme"


@needs_fork
def test_listeners_and_stores_work_after_a_fork_without_hooks(run, settings, tmp_path, monkeypatch):
    # Otherwise glibc frees the stacks of the parent's threads, to which Python still points.
    monkeypatch.setenv("GLIBC_TUNABLES", f"glibc.pthread.stack_cache_size={2**32}")
    write(settings, 2)
    assert run("listen_after_a_fork_without_hooks", tmp_path).split() == ["parent:6", "child:6"]


@pytest.mark.parametrize("version", [pytest.param("4.1.1", marks=pytest.mark.long), "26.1"])
@needs_fork
def test_a_child_that_ends_after_its_block_has_sent_its_ack(run, settings):
    write(settings, 6, group=True)
    assert run("ack_in_children") == ""
    assert len(rest_of_group(settings)[0]) == 2


@needs_fork
def test_a_child_under_asyncio_gets_its_own_connection(run):
    assert run("fork_asyncio") == "1"


@pytest.mark.long
@needs_fork
def test_a_fork_in_the_middle_of_calls(run):
    assert run("fork_while_busy") == "2"


def test_a_program_exits_without_closing_and_its_last_ack_is_sent(run, settings):
    write(settings, 2, group=True)
    assert run("", program=NEVER_CLOSES) == ""
    assert rest_of_group(settings) == ([1], [])


def test_a_program_can_close_at_its_exit(run):
    assert run("close_at_exit") == ""


def test_a_connection_can_open_at_the_exit(run):
    assert run("open_at_exit") == "0"


def test_a_call_fails_while_the_process_has_no_thread_left(run):
    refusal, last = run("without_new_threads").splitlines()
    assert (refusal.endswith("allow the process more threads"), last) == (True, "0")


THREADS = """
import contextvars, sys, threading
from trio_extreme import blocking

def ask():
    try:
        print(conn.last_number("people"))
    except BaseException as error:
        print(type(error).__name__)

with blocking.open_connection(sys.argv[2]) as conn, blocking.CancelScope() as scope:
    scope.cancel()
    for context in None, contextvars.Context():
        thread = threading.Thread(target=ask, context=context)
        thread.start()
        thread.join()
"""


def test_an_empty_context_keeps_a_cancel_scope_from_a_new_thread(run, settings, monkeypatch):
    write(settings, 3)
    monkeypatch.setenv("PYTHON_THREAD_INHERIT_CONTEXT", "1")
    assert run("", program=THREADS).split() == ["Cancelled", "2"]


@needs_proc
def test_a_crash_of_trios_loop_ends_the_handler_and_closes_the_sockets(run):
    assert run("crash_of_the_loop") == "TrioInternalError set() 0"


def test_conflicts_and_time_limits_under_freezegun(run):
    assert run("frozen_date").splitlines() == ["[1, 2]", "0"]


@pytest.mark.parametrize("seed", SEEDS)
@needs_signals
def test_ctrl_c_loses_no_event_of_a_subscription(run, settings, seed):
    write(settings, 4000)
    assert run("ctrl_c_while_following", seed, 4000) == ""


@pytest.mark.parametrize("seed", SEEDS)
@needs_signals
def test_ctrl_c_at_random_moments(run, settings, seed):
    write(settings, 90, group=True, message_timeout=600.0, max_retry_count=100_000)
    finished = json.loads(run("ctrl_c", seed, 90))
    rest, parked = rest_of_group(settings)
    assert ({*finished, *rest}, parked) == (set(range(90)), [])
    assert len(rest) < 90
