"""No control character of an event reaches a terminal, and `watch --group` acks only what its reader has got."""

import json

import pytest

from tests.cli.shell import InThread, numbered, run_on_terminal
from trio_extreme import NewEvent

CONTROLS = "\x1b[31m\x9b\x7f\u202e\r"


@pytest.mark.parametrize("command", ["read s --format '%t %d %m'", "read s --raw", "read s --json", "export s"])
def test_control_characters_are_escaped_only_on_a_terminal(cli, server, command):
    data = json.dumps("\x9b\x7f\u202e", ensure_ascii=False).encode()
    server.append("s", NewEvent(f"a{CONTROLS}", data, CONTROLS.encode(), is_json=True))
    shown = run_on_terminal(command).out.replace("\r\n", "\n")
    assert set(shown).isdisjoint("\x1b\x9b\x7f\u202e\r")
    assert data.decode() in cli(command).out


def test_escaped_json_has_the_same_values(cli, server):
    server.append("s", NewEvent.json(f"a{CONTROLS}", CONTROLS))
    assert json.loads(run_on_terminal("read s --json").out) == cli("read s").json()


def test_a_pipe_consumes_a_group_only_with_the_flag(admin, server):
    server.append("orders", *numbered(3))
    admin("group create orders mail --start-from start")
    with InThread("watch orders --group mail --count 2") as command:
        command.finish().assert_fails(2, "Add --ack")
    with InThread("watch orders --group mail --count 2 --in-flight 1 --ack --format %n") as command:
        assert command.finish()[:2] == (0, "01")
    assert admin("watch orders --group mail --count 1 --format %n").out == "2"


def test_the_flag_needs_a_group(cli):
    cli("watch orders --ack").assert_fails(2, "--ack needs --group")
