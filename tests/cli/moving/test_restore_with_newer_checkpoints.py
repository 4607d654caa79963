"""A restore names the listeners that are ahead of the backup, and brings back a program's own `$` streams."""

import json
import re

import pytest
import trio

from tests.cli.exporting import numbers, wait_for_links
from tests.cli.shell import numbered
from trio_extreme import ALL, Connection, FileCheckpoints, Filter, Listener, NewEvent, Position

pytestmark = pytest.mark.node_options(projections=True)

AHEAD = "its read model is ahead of the events"


@pytest.fixture
def other(start_server):
    return start_server(version="23.10", projections=True)


@pytest.fixture(params=["tcp", "grpc"])
def url(request, other):
    grpc = f"esdb://admin:changeit@127.0.0.1:{other.http_port}?tls=false"
    return grpc if request.param == "grpc" else other.admin_url


@pytest.fixture
def backup(admin, server, tmp_path):
    server.append("cart", *numbered(2))
    server.delete("cart", hard=False)
    server.append("order-1", *numbered(3))
    wait_for_links(server, "$ce-order", 3)
    file = tmp_path / "backup.jsonl"
    file.write_text(admin("export $all").out, "utf-8")
    return file


def append(server, stream):
    return server.call(lambda conn: conn.append(stream, NewEvent("later"))).position


def rewrite_without(backup, *keys):
    lines = [json.loads(line) for line in backup.read_text("utf-8").splitlines()]
    kept = [line for line in lines if "position" not in keys or not line["stream"].startswith("$export")]
    backup.write_text("".join(json.dumps({k: v for k, v in line.items() if k not in keys}) + "\n" for line in kept))


# --- checkpoints


def test_a_checkpoint_that_names_an_enum_member_is_moved_to_the_start_only_on_request(admin, backup, url):
    store = backup.with_name("checkpoints.json")
    store.write_text(json.dumps({"one": "1@Streams.ORDER"}))
    assert admin("import --restore --url", url, backup).code == 0
    command = ("translate", backup, url, "--file", store, "one")
    admin(*command).assert_fails(1, "replace Streams.ORDER with", "marker")
    assert json.loads(store.read_text("utf-8"))["one"] == "1@Streams.ORDER"
    moved = admin(*command, "--partial")
    assert moved.code == 0
    assert "store 1@Streams.ORDER again" in moved.err
    assert json.loads(store.read_text("utf-8"))["one"] == "-1@Streams.ORDER"
    store.write_text(json.dumps({"one": "1@order-1"}))
    assert admin(*command).json()["checkpoint"] == "1@order-1"


@pytest.mark.slow
@pytest.mark.parametrize("format_", [2, 3])
def test_each_listener_that_is_ahead_of_the_backup_is_named(admin, server, backup, url, format_):
    if format_ == 2:
        rewrite_without(backup, "format", "backup")
    position = append(server, "order-1")
    ahead = {"log": f"{position}@$all#5d41402a", "one": "3@order-1", "new": "0@order-2", "links": "3@$ce-order"}
    level = {"level": "2@order-1", "deleted": "1@cart", "waiting": "-1@order-2"}
    store = backup.with_name("checkpoints.json")
    store.write_text(json.dumps(ahead | level))
    assert admin("import --restore --url", url, backup).code == 0
    command = ("translate", backup, url, "--file", store, *ahead, *level)

    refused = admin(*command)
    assert [line["given"] for line in refused.json_lines(1)] == list(level)
    assert re.findall(f"checkpoint '(\\w+)' .*{AHEAD}", refused.err) == list(ahead)
    assert "4 checkpoints newer than the backup" in refused.err
    assert json.loads(store.read_text("utf-8")).items() >= ahead.items()

    accepted = admin(*command, "--partial")
    assert re.findall(f"checkpoint '(\\w+)' .*{AHEAD}", accepted.err) == list(ahead)
    last = next(line for line in admin("read $all --url", url).json_lines()[::-1] if line["stream"] == "order-1")
    ends = {"log": f"{last['position']}@$all#5d41402a", "one": "2@order-1", "new": "-1@order-2", "links": "2@$ce-order"}
    assert dict(accepted.values("given", "checkpoint")) == ends | level

    # Translated checkpoints are the target's, and may pass the backup's end there.
    store.write_text(json.dumps(json.loads(store.read_text("utf-8")) | {"one": "3@order-1"}))
    assert admin(*command).code == 0


@pytest.mark.slow
def test_a_checkpoint_at_the_end_of_the_log_is_not_newer(admin, server, other, backup):
    head = json.loads(backup.read_text("utf-8").splitlines()[-1])["backup"]["head"]
    admin("import --restore --url", other.admin_url, backup)
    result = admin("translate", backup, other.admin_url, f"{head}@$all")
    assert (result.code, result.err) == (0, "")
    append(server, "order-1")
    admin("translate", backup, other.admin_url, f"{server.call(Connection.head)}@$all").assert_fails(1, AHEAD)
    # Format 2 does not say where the log ended.
    rewrite_without(backup, "format", "backup")
    result = admin("translate", backup, other.admin_url, f"{head}@$all")
    assert (result.code, "may be newer than the backup" in result.err) == (0, True)


def run_filtered_listener(server, store):
    """Return the numbers of the events of order-1 that a listener handles on its way to the end of the log."""
    handled = []

    async def handle(event):
        handled.append(event.number)

    async def run(conn):
        options = {"filter": Filter.by_stream("order-1"), "checkpoints": FileCheckpoints(store), "name": "orders"}
        listener = Listener(conn, ALL, handle, **options)
        async with trio.open_nursery() as nursery:
            await nursery.start(listener.run)
            await listener.reached(await conn.head())
            await listener.pause()
            nursery.cancel_scope.cancel()

    server.call(run)
    return handled


@pytest.mark.slow
@pytest.mark.parametrize("loses_handled_event", [False, True])
def test_a_filtered_listener_is_ahead_only_if_it_has_handled_a_lost_event(
    admin, server, other, backup, url, *, loses_handled_event
):
    if loses_handled_event:
        append(server, "order-1")
    unmatched = append(server, "cart-2")
    store = backup.with_name("checkpoints.json")
    run_filtered_listener(server, store)
    assert Position.parse(json.loads(store.read_text("utf-8"))["orders"].partition("@")[0]) >= unmatched
    assert admin("import --restore --url", url, backup).code == 0

    result = admin("translate", backup, url, "--file", store, "orders")

    if loses_handled_event:
        result.assert_fails(1, AHEAD)
    else:
        assert (result.code, result.err) == (0, "")
        append(other, "order-1")
        assert run_filtered_listener(other, store) == [3]


@pytest.mark.slow
def test_format_1_does_not_know_where_a_deleted_stream_ended(admin, other, backup):
    rewrite_without(backup, "format", "backup", "position")
    admin("import --restore --url", other.admin_url, backup)
    # The target's stream begins at 0 again.
    admin("translate", backup, other.admin_url, "1@cart").assert_fails(1, "would skip new events", "store -1@cart")
    admin("translate", backup, other.admin_url, "3@order-1").assert_fails(1, AHEAD, "ends with 2@order-1")


@pytest.mark.slow
def test_translate_verifies_the_backup(admin, other, backup):
    admin("import --restore --url", other.admin_url, backup)
    backup.write_text(backup.read_text("utf-8")[:-10])
    admin("translate", backup, other.admin_url, "1@order-1").assert_fails(1, "is cut off", "--partial")
    assert admin("translate --partial", backup, other.admin_url, "1@order-1").json()["checkpoint"] == "1@order-1"


def test_partial_is_for_a_backup(cli, server):
    cli("translate --partial", server.url, server.url, "1@s").assert_fails(2, "--partial needs a backup")


# --- streams whose names begin with $


@pytest.mark.slow
@pytest.mark.parametrize("command", ["restore", "copy"])
def test_a_programs_own_streams_arrive_and_those_of_servers_do_not(admin, server, other, url, command):
    of_servers = ["$policies", "$connectors/sink", "$kontext-workspaces", "$registry/schemas", "$copy-emitted"]
    for stream in ("$audit", "$deleted", *of_servers):
        server.append(stream, *numbered(2))
    server.call(lambda conn: conn.update_metadata("$audit", max_count=5))
    server.delete("$deleted", hard=False)
    admin("group create $audit g --start-from 1")
    backup = admin("export $all").out
    arguments = ("import --restore --url", url) if command == "restore" else ("copy --cut-over", server.admin_url, url)
    for _ in range(2):
        assert admin(*arguments, stdin=backup).code == 0
    assert [numbers(other, stream) for stream in ("$audit", "$deleted", *of_servers)] == [[0, 1], *[[]] * 6]
    assert other.call(lambda conn: conn.get_metadata("$audit")).max_count == 5
    assert admin("watch $audit --group g --count 1 --format %n --url", url).out == "1"


@pytest.mark.slow
def test_a_filter_also_selects_among_a_programs_own_streams(admin, server, other):
    for stream in ("$audit", "$other"):
        server.append(stream, *numbered(1))
    admin("group create $other g")
    assert admin("copy --cut-over --filter-streams $a", server.admin_url, other.admin_url).code == 0
    assert (numbers(other, "$audit"), numbers(other, "$other")) == ([0], [])
