"""`group update` changes only the settings that it names."""

import re

import pytest

from tests.cli.shell import run
from tests.support.other_clients import create_as_other_clients, unchecked
from trio_extreme import (
    ALL,
    START,
    ConsumerStrategy,
    GroupListener,
    Handlers,
    InvalidArgument,
    NewEvent,
    PersistentSettings,
)

pytestmark = pytest.mark.node_options(version="23.10", projections=True)

UNUSUAL = (
    "--resolve-link-tos --message-timeout 1.001 --max-retry-count 0 --named-consumer-strategy Pinned "
    "--subscriber-max-count 3 --checkpoint-after-time 0 --checkpoint-min-count 2 --checkpoint-max-count 7 "
    "--buffer-size 900 --read-batch-size 30 --live-buffer-size 77 --record-statistics"
)


def url_of(server, protocol, user="admin"):
    if protocol == "grpc":
        return f"esdb://{user}:changeit@127.0.0.1:{server.http_port}?tls=false"
    return server.admin_url.replace("admin:", f"{user}:")


def settings_of(stream, *options):
    return run("group info", stream, "mail", *options).json()["settings"]


@pytest.mark.parametrize("user", ["admin", "ops"])
@pytest.mark.parametrize(("protocol", "stream"), [("tcp", "orders"), ("grpc", "orders"), ("grpc", ALL)])
def test_only_the_named_settings_change(server, monkeypatch, protocol, stream, user):
    monkeypatch.setenv("TRIO_EXTREME_URL", url_of(server, protocol, user))
    server.append("orders", NewEvent("Placed"))
    start = server.call(lambda conn: anext(conn.read_all(backwards=True, count=1))).position if stream == ALL else 5
    assert run(f"group create {stream} mail {UNUSUAL} --start-from {start}").code == 0
    before = settings_of(stream)
    # The first value is the default, and the second is valid only with the kept buffer size.
    result = run(f"group update {stream} mail --max-retry-count 10 --read-batch-size 600")
    assert result.json()["result"] == "updated"
    assert settings_of(stream) == before | {"max_retry_count": 10, "read_batch_size": 600}


def test_a_conflict_with_a_kept_setting_changes_nothing(admin):
    admin(f"group create orders mail {UNUSUAL}")
    before = settings_of("orders")
    admin("group update orders mail --checkpoint-min-count 8").assert_fails(2, "--checkpoint-max-count (7)")
    admin("group update orders other").assert_fails(1, "has no group 'other'")
    assert settings_of("orders") == before


@pytest.mark.slow
@pytest.mark.parametrize(("user", "code", "changes"), [("admin", 0, {"message_timeout": 60}), ("ops", 1, {})])
def test_without_the_web_interface_only_an_admin_can_update(admin, server, closed_port, *, user, code, changes):
    admin(f"group create orders mail {UNUSUAL}")
    before = settings_of("orders")
    url = f"eventstore://{user}:changeit@{server.address}?http_port={closed_port}&operation_timeout=1"
    assert admin("group update orders mail --message-timeout 60 --url", url).code == code
    assert settings_of("orders") == before | changes


def test_ensure_changes_only_the_named_settings_and_flags_can_be_turned_off(admin):
    admin(f"group create orders mail {UNUSUAL} --start-from 5")
    before = settings_of("orders")
    assert admin("group ensure orders mail --update --start-from 0").json()["result"] == "existed"
    assert admin("group ensure orders mail --update --no-record-statistics").json()["result"] == "updated"
    admin("group update orders mail --no-resolve-link-tos")
    assert settings_of("orders") == before | {"record_statistics": False, "resolve_link_tos": False}


@pytest.mark.parametrize(("stream", "resolves"), [("orders", True), (ALL, False)])
def test_a_new_group_resolves_links_unless_it_is_on_all(server, monkeypatch, stream, resolves):
    monkeypatch.setenv("TRIO_EXTREME_URL", url_of(server, "grpc"))
    assert run("group create", stream, "mail").code == 0
    assert settings_of(stream)["resolve_link_tos"] is resolves


@pytest.mark.parametrize("protocol", ["tcp", "grpc"])
def test_an_update_without_options_stores_the_start(server, monkeypatch, protocol):
    monkeypatch.setenv("TRIO_EXTREME_URL", url_of(server, protocol, "ops"))
    server.append("orders", NewEvent("Old"))
    server.call(lambda conn: create_as_other_clients(conn, "orders", "mail"))
    server.append("orders", NewEvent("Waiting"))
    before = settings_of("orders")
    assert before["start_from"] == "end"
    assert run("group update orders mail").code == 0
    assert settings_of("orders") == before | {"start_from": 1}
    assert run("group restart-all --yes").code == 0
    assert run("watch orders --group mail --count 1").json()["type"] == "Waiting"


def test_the_command_in_the_listeners_error_brings_the_events(admin, server):
    settings = PersistentSettings(start_from=START, resolve_link_tos=False, message_timeout=60)
    server.call(lambda conn: conn.create_persistent("$ce-order", "mail", settings))
    server.append("order-1", NewEvent("Placed"))
    handlers = Handlers()

    @handlers.on("Placed")
    async def mail(_):
        pass

    with pytest.raises(InvalidArgument) as raised:
        server.call(lambda conn: GroupListener(conn, "$ce-order", "mail", handlers).run())
    (command,) = re.findall("`trio-extreme (.+)`", str(raised.value))
    assert admin(command.replace("STREAM GROUP", "$ce-order mail")).code == 0
    assert admin("watch $ce-order --group mail --count 1").json()["type"] == "Placed"
    assert settings_of("$ce-order")["message_timeout"] == 60


def test_every_default_in_the_help_is_accepted(admin):
    entries = [" ".join(entry.split()) for entry in re.split(r"\n  (?=--)", admin("group create --help").out)]
    defaults = dict(pair for entry in entries for pair in re.findall(r"^(--\S+).*\[default: (\S+)\]", entry))
    assert "--named-consumer-strategy" in defaults
    assert admin("group create orders mail", *map("=".join, defaults.items())).code == 0
    assert settings_of("orders")["named_consumer_strategy"] == ConsumerStrategy.ROUND_ROBIN


@pytest.mark.parametrize(("protocol", "user"), [("tcp", "admin"), ("tcp", "ops"), ("grpc", "ops")])
def test_a_setting_of_another_client_is_shown_named_and_corrected(server, monkeypatch, protocol, user):
    monkeypatch.setenv("TRIO_EXTREME_URL", url_of(server, protocol, user))
    stored = {"checkpoint_min_count": 0, "max_retry_count": 7, "checkpoint_after_time": 300.0}
    server.call(lambda conn: conn.create_persistent("orders", "mail", unchecked(PersistentSettings(), **stored)))
    before = settings_of("orders")
    assert before.items() >= stored.items()
    run("group update orders mail --buffer-size 600").assert_fails(2, "--checkpoint-min-count", "not 0")
    result = run("group update orders mail --checkpoint-min-count 5")
    assert (result.code, result.err) == (0, "group mail of stream orders was updated\n")
    assert settings_of("orders") == before | {"checkpoint_min_count": 5}
