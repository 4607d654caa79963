"""The steps that a copy or a restore lists, run by a shell as they are, and in their order."""

import json
import shlex
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio
import trustme

from tests.cli.shell import PROGRAM, TIMEOUT, Result, run
from tests.support.moves import EAGER, steps_of, url_of, use
from tests.support.systems import needs_sh, require
from trio_extreme import ALL, Filter, NakAction, NewEvent, open_admin
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.cli.shared.url_option import parse_url
from trio_extreme.embedded import User, open_node

COUNTING = "fromAll().when({\n$init: () => ({}), $any: (s, e) => { s[e.eventType] = (s[e.eventType] || 0) + 1; }})"
EMITTING = "fromCategory('order').when({Placed: (s, e) => { emit('invoices', 'Invoice', {}); }})"
LINKING = "fromCategory('order').when({Placed: (s, e) => { linkTo('placed', e); }})"
WAYS = ["copy", "restore"]
both_ways = pytest.mark.parametrize("way", WAYS)


def in_turns(name, values):
    """Test each value in both ways. One of them is `long`, because each step starts a process."""
    cases = [
        pytest.param(value, way, marks=[pytest.mark.long] * ((row + column) % 2))
        for row, value in enumerate(values)
        for column, way in enumerate(WAYS)
    ]
    return pytest.mark.parametrize((name, "way"), cases)


def settle(server):
    trio.from_thread.run(server._node.wait_for_projections, trio_token=server._token)


def follow(steps):
    """Run the steps in a shell, and return what they said."""
    require(needs_sh)
    with TemporaryDirectory() as folder:
        # A function of `sh` cannot have this name.
        program = Path(folder, "trio-extreme")
        program.write_text(f'#!/bin/sh\nexec {shlex.join(PROGRAM)} "$@"\n')
        program.chmod(0o700)
        command = [shutil.which("sh"), "-ec", "\n".join([f'PATH={shlex.quote(folder)}:"$PATH"', *steps])]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=6 * TIMEOUT)
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.fixture
def old(start_server):
    return start_server(version="23.10", projections=True)


@pytest.fixture
def new(start_server):
    return start_server(version="23.10", projections=True)


@pytest.fixture
def move(way, old, new, tmp_path, monkeypatch):
    """Copy or restore, with the passwords in the environment."""
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "changeit")
    monkeypatch.setenv("TRIO_EXTREME_TARGET_PASSWORD", "changeit")
    monkeypatch.setattr("trio_extreme.copying.consumers.positions._IDLE_PROJECTION_TIMEOUT", 0.1)

    def move(*, grpc=True):
        settle(old)
        source, target = url_of(old, login="admin"), url_of(new, grpc=grpc, login="admin")
        if way == "copy":
            return run("copy --cut-over", source, target)
        backup = tmp_path / "my backup.jsonl"
        backup.write_text(run("export $all --url", source).out, "utf-8")
        return run("import --restore", backup, "--url", target)

    return move


async def take(conn, stream, until, park=None):
    """Return the numbers of the events that a group delivers, up to a certain one."""
    seen = []
    async with conn.subscribe_persistent(stream, "g") as group:
        while until not in seen:
            event = await anext(group)
            seen.append(event.number)
            await (group.nak(event, action=NakAction.PARK) if seen[-1] == park else group.ack(event))
    return seen


async def wait_for_event(conn, stream, number):
    async with conn.subscribe(stream, start=number) as events:
        await anext(events)


def placed(numbers):
    return [NewEvent.json("Placed", number) for number in numbers]


@pytest.mark.slow
@in_turns("stream", ["$ce-order", "placed", "stopped on the source"])
def test_the_steps_end_with_the_whole_group(old, new, move, stream):
    is_stopped = " " in stream
    stream = "$ce-order" if is_stopped else stream

    async def work(conn, admin):
        await admin.create_projection("links", LINKING, emit=True)
        await conn.create_persistent(stream, "g", EAGER)
        await conn.append("order-1", placed(range(5)))
        await take(conn, stream, 4, park=1)
        await conn.append("order-1", placed(range(5, 10)))
        await wait_for_event(conn, stream, 9)
        if is_stopped:
            await admin.disable_projection("$by_category")

    async def go_on(conn, admin):
        waiting = await take(conn, stream, 9)
        await admin.replay_parked(stream, "g")
        return waiting, await take(conn, stream, 1)

    use(old, work)
    use(new, lambda _, admin: admin.disable_projection("$by_category"))
    steps = steps_of(move())
    assert not any("group create" in step for step in steps)
    assert "group 'g'" not in follow(steps)
    waiting, replayed = use(new, go_on)
    # The last event that it has handled comes once more.
    assert (waiting, replayed[-1]) == ([4, 5, 6, 7, 8, 9], 1)


@pytest.mark.slow
@both_ways
def test_a_group_on_emitted_events_begins_again_and_is_listed_once(old, new, move):
    async def work(conn, admin):
        await admin.create_projection("p", EMITTING, emit=True)
        await conn.create_persistent("invoices", "g", EAGER)
        await conn.append("order-1", placed(range(4)))
        await take(conn, "invoices", 3, park=2)
        await conn.append("order-1", placed([4]))

    use(old, work)
    steps = steps_of(move())
    assert any("begins again" in step for step in steps)
    assert "group create" not in follow(steps)
    assert use(new, lambda conn, _: take(conn, "invoices", 4)) == [0, 1, 2, 3, 4]


@pytest.mark.slow
@both_ways
def test_no_projection_counts_placeholders(old, new, move):
    async def work(conn, admin):
        await conn.append("order-1", placed(range(20)))
        await conn.update_metadata("order-1", truncate_before=15)
        await conn.scavenge()
        await admin.create_projection("p", COUNTING)

    use(old, work)
    follow(steps_of(move()))
    settle(new)
    state = use(new, lambda _, admin: admin.projection_state("p"))
    assert (state["Placed"], state.get("$copy-placeholder")) == (5, None)


@pytest.mark.slow
@in_turns("grpc", [True, False])
def test_projections_keep_their_options(old, new, move, grpc):
    options = {
        "it's tracked": {"emit": True, "track_emitted_streams": True},
        "-stopped": {"emit": True, "enabled": False},
        "plain": {},
    }
    queries = dict(zip(options, [EMITTING, LINKING, COUNTING], strict=True))

    async def work(conn, admin):
        await conn.append("order-1", placed([0]))
        for name, chosen in options.items():
            await admin.create_projection(name, queries[name], **chosen)

    async def describe(conn, _):
        keys = ("query", "emitEnabled", "trackEmittedStreams", "enabled")
        stored = [[event async for event in conn.read_stream(f"$projections-{name}")][-1].json() for name in options]
        return [[one.get(key) for key in keys] for one in stored], await conn.last_number("placed")

    use(old, work)
    steps = steps_of(move(grpc=grpc))
    assert not any("curl" in step or "scavenge" in step for step in steps)
    assert steps_of(Result(0, "", follow(steps))) == []
    assert use(new, describe) == use(old, describe)
    assert use(new, describe)[1] is None


@pytest.mark.parametrize("way", ["restore"])
@pytest.mark.parametrize(
    ("stored", "text"),
    [
        ({"checkpointAfterMs": 500, "maxWriteBatchLength": 500}, "# projection 'p' has checkpointAfterMs=500 on"),
        ({"runAs": {"name": "jane"}}, "# projection 'p' runs as 'jane'"),
        ({"mode": "OneTime"}, "# projection 'p' is not a stored, continuous JavaScript projection"),
    ],
)
def test_options_without_a_command_are_named(old, move, stored, text):
    old.append("$projections-p", NewEvent.json("$ProjectionUpdated", {"handlerType": "JS", "query": "q", **stored}))
    steps = steps_of(move())
    assert steps[0].startswith(text)
    assert any("projection create" in step for step in steps) == ("mode" not in stored)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "remedy"), [("copy", "stop the writers first"), ("restore", "`--start-from start` or an earlier position")]
)
def test_a_filtered_group_is_named_with_its_remedy(old, move, remedy):
    async def work(conn, _):
        await conn.create_persistent(ALL, "g", EAGER, filter=Filter.by_stream("order-"))
        await conn.append("order-1", placed([0, 1]))
        await take(conn, ALL, 1)
        await wait_for_event(conn, "$persistentsubscription-$all::g-checkpoint", 0)

    use(old, work)
    (line,) = [line for line in move().err.splitlines() if line.startswith("group 'g' of '$all' has a filter")]
    assert remedy in line


@pytest.mark.slow
@both_ways
def test_a_group_on_the_log_needs_grpc(old, move):
    use(old, lambda conn, _: conn.create_persistent(ALL, "g", EAGER))
    assert steps_of(move(grpc=False)) == [
        "# group 'g' of '$all' needs gRPC: run this again with an esdb:// URL of the target"
    ]
    assert steps_of(move()) == []


@pytest.mark.slow
def test_a_group_on_the_log_keeps_its_filter_if_the_backup_has_no_positions(old, new):
    async def work(conn, _):
        await conn.create_persistent(ALL, "g", EAGER, filter=Filter.by_stream("order-", "bill-"))
        await conn.append("other", placed([7]))
        await conn.append("order-1", placed([0, 1]))

    use(old, work)
    lines = run("export $all --url", url_of(old)).json_lines()
    keys = ("stream", "number", "id", "type", "data", "data_text", "data_base64")
    backup = "".join(json.dumps({key: line[key] for key in keys if key in line}) + "\n" for line in lines)
    steps = steps_of(run("import --restore --url", url_of(new), stdin=backup))
    follow(["export TRIO_EXTREME_PASSWORD=changeit", *steps])
    assert use(new, lambda conn, _: take(conn, ALL, 1)) == [0, 1]


@pytest.mark.slow
@both_ways
def test_a_group_on_the_log_gets_its_parked_links_into_a_projected_stream(old, new, move):
    parked = "$persistentsubscription-$all::g-parked"

    async def work(conn, _):
        await conn.create_persistent(ALL, "g", EAGER.replace(resolve_link_tos=False))
        await conn.append("order-1", placed([0]))
        await wait_for_event(conn, "$ce-order", 0)
        await conn.append(parked, NewEvent("$>", b"0@$ce-order"))

    async def read_parked(conn, _):
        return [link.data async for link in conn.read_stream(parked, resolve_links=False, missing_ok=True)]

    use(old, work)
    use(new, lambda _, admin: admin.disable_projection("$by_category"))
    steps = steps_of(move())
    assert any(step.startswith("# and copies group 'g' of '$all'") for step in steps)
    follow(steps)
    assert use(new, read_parked) == [b"0@$ce-order"]


@pytest.fixture
def pair(start_server, monkeypatch):
    """A source with a projection to list, and a target with another password."""
    source = start_server(projections=True)
    target = start_server(version="26.1", projections=True, users={"admin": User("sesame")})
    assert run("projection disable $streams --url", url_of(target, login="admin:sesame")).code == 0
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "changeit")
    monkeypatch.setenv("TRIO_EXTREME_TARGET_PASSWORD", "sesame")
    return url_of(source, grpc=False, login="admin"), url_of(target, login="admin")


@pytest.mark.slow
def test_the_steps_keep_the_options_of_the_copy_and_use_the_password_of_the_target(pair, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "stepped.py").write_text("same = lambda event: event")
    steps = steps_of(run("copy --unordered --map stepped:same --filter-streams 'a b' --cut-over", *pair))
    assert steps[-1].endswith("--cut-over --unordered --map=stepped:same --filter-streams='a b'")
    assert steps_of(Result(0, "", follow(steps))) == []
    assert not any("sesame" in step or "changeit" in step for step in steps)


@pytest.mark.slow
def test_the_steps_do_not_send_the_password_file_of_the_source_to_the_target(pair, tmp_path, monkeypatch):
    (tmp_path / "password").write_bytes(b"changeit\n")
    monkeypatch.delenv("TRIO_EXTREME_PASSWORD")
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD_FILE", str(tmp_path / "password"))
    steps = steps_of(run("copy --cut-over", *pair))
    assert steps_of(Result(0, "", follow(steps))) == []


def test_a_password_in_the_url_is_asked_for_again(pair, monkeypatch):
    monkeypatch.delenv("TRIO_EXTREME_TARGET_PASSWORD")
    steps = steps_of(run("copy --cut-over", pair[0], pair[1].replace("admin", "admin:sesame")))
    assert steps[0] == f"env -u TRIO_EXTREME_PASSWORD trio-extreme projection enable '$streams' --url '{pair[1]}'"
    assert "sesame" not in "".join(steps)


def test_a_restore_from_a_pipe_asks_for_its_file(pair, monkeypatch):
    run("append $projections-$streams $ProjectionUpdated", '{"enabled": true}', "--url", pair[0])
    backup = run("export $all --url", pair[0]).out
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "sesame")
    last = steps_of(run("import --restore --url", pair[1], stdin=backup))[-1]
    assert last == f"trio-extreme import \"${{BACKUP:?set it to the file of the backup}}\" --restore --url '{pair[1]}'"


@pytest.mark.parametrize("command", ["copy --cut-over", "copy --check", "translate"])
@pytest.mark.parametrize(("side", "variable"), [(0, "TRIO_EXTREME_PASSWORD"), (1, "TRIO_EXTREME_TARGET_PASSWORD")])
@pytest.mark.slow
def test_a_wrong_password_names_its_server(pair, monkeypatch, command, side, variable):
    monkeypatch.setenv(variable, "hunter2")
    result = run(command, *pair, *["1@s"] * (command == "translate"))
    result.assert_fails(4, f"Error: {parse_url(pair[side]).address}: ", f"the right password in {variable},")
    assert "hunter2" not in result.err


def test_a_wrong_password_names_its_server_at_the_web_interface(pair):
    run("user list --url", pair[1]).assert_fails(4, f"Error: {parse_url(pair[1]).address}: ")


@pytest.mark.slow
@pytest.mark.parametrize("side", [0, 1])
async def test_a_later_refusal_names_the_right_one_of_two_servers(side):
    options = {"version": "26.1", "users": {"mover": User("sesame")}}

    async def work(*nodes):
        old, new = (Target(node.settings.replace(username="mover", password="sesame")) for node in nodes)
        async with connect(old) as one, connect(new) as other, open_admin(nodes[side].settings) as admin:
            await admin.disable_user("mover")
            # The node notices that a moment later, as servers do.
            with trio.fail_after(TIMEOUT):
                while True:
                    await (one, other)[side].ping()
                    await trio.sleep(0.05)

    async with open_node(**options) as first, open_node(**options) as second:
        with pytest.raises(CommandFailed, match=f"^{(first, second)[side].settings.address}: "):
            await work(first, second)


@pytest.mark.parametrize(
    ("given", "listed"),
    [
        ("esdb://a:secret@h:1?tlsCaFile={ca}&nodePreference=follower", None),
        ("esdb+discover://a:secret@h:1?tlsVerifyCert=false", None),
        ("eventstores://a:secret@h:1?tls_ca_file={ca}&tls_server_name=n&http_port=2", None),
        ("eventstore+seeds://a:secret@h:1,i:2?tls=false&tls_ca_file={ca}", None),
        (
            "ConnectTo=tcp://a:secret@h:1;UseSslConnection=true;TargetHost=n;HeartbeatTimeout=1500",
            "eventstores://a@h:1?tls_server_name=n&heartbeat_timeout=1.5",
        ),
    ],
)
def test_a_listed_url_keeps_the_options_and_not_the_password(tmp_path, given, listed):
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    given = given.format(ca=tmp_path / "ca.pem")
    target = Target(parse_url(given).replace(password="another"))
    assert shlex.split(target.url_for("a")) == [listed or given.replace(":secret", "")]
