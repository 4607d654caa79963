"""A backup, a restore or a cut-over whose result may be incomplete exits with 1, and the previous backup stays."""

import gzip
import os
import re
import shutil
import stat
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest
import trio

from tests.cli.exporting import numbers, once_the_end_is_fixed
from tests.cli.shell import TIMEOUT, numbered
from tests.support.copying import read
from tests.support.moves import Move, is_incomplete, settle, steps_of, url_of, use
from tests.support.systems import needs_sh
from trio_extreme import ALL, ANY, START, AccessDenied, NewEvent, PersistentSettings, open_admin
from trio_extreme.copying.reading.system_streams import is_programs_own

pytestmark = pytest.mark.slow

MANUAL = Path(__file__).parents[3] / "docs/operations/restore.md"
QUERY = "fromStream('orders').when({even: (state, event) => { emit('to-ship', 'Due', {}); }})"


@pytest.fixture
def server_options():
    return {"version": "23.10", "projections": True}


@pytest.fixture
def target(start_server, server_options):
    return start_server(**server_options)


@pytest.fixture(params=["copy", "restore"])
def move(request, server, target, tmp_path, monkeypatch):
    for variable in ("PASSWORD", "TARGET_PASSWORD", "NEW_PASSWORD"):
        monkeypatch.setenv(f"TRIO_EXTREME_{variable}", "changeit")
    monkeypatch.setattr("trio_extreme.copying.projections.projections._POLL", 0.01)
    return Move(request.param, server, target, tmp_path)


# --- backups


async def scavenge(conn):
    started = await conn.scavenge()
    async with conn.subscribe(f"$scavenges-{started.scavenge_id}", start=0) as reports:
        async for report in reports:
            if report.type == "$scavengeCompleted":
                return


async def truncate(conn):
    await conn.append("account", numbered(1))
    await conn.update_metadata("account", truncate_before=3)


CHANGES = {
    "truncation": (truncate, False),
    "soft delete": (lambda conn: conn.delete_stream("account", expected=ANY), False),
    "hard delete": (lambda conn: conn.delete_stream("account", expected=ANY, hard=True), False),
    "appends beyond a limit": (lambda conn: conn.append("capped", numbered(2)), False),
    "replaced metadata": (lambda conn: conn.update_metadata("capped", max_count=9), False),
    "appends": (lambda conn: conn.append("account", numbered(2)), True),
    "appends within a limit": (lambda conn: conn.append("capped", numbered(1)), True),
    "first metadata": (lambda conn: conn.update_metadata("account", max_count=9), True),
}


def export_during(admin, server, change):
    """Export a server on which a change and a scavenge follow the start of the export."""

    async def change_and_scavenge(conn):
        await change(conn)
        await scavenge(conn)

    server.append("account", *numbered(3))
    server.append("capped", *numbered(2))
    admin("meta set capped --max-count 3")
    with once_the_end_is_fixed(change_and_scavenge):
        return admin("export $all")


@pytest.mark.parametrize("name", CHANGES)
def test_a_backup_is_incomplete_only_if_a_scavenge_has_removed_its_events(admin, server, target, name):
    change, is_complete = CHANGES[name]
    result = export_during(admin, server, change)
    commands = [("verify",), ("import --restore --url", target.admin_url), ("import --url", target.admin_url)]
    codes = [result.code, *(admin(*words, stdin=result.out).code for words in commands[: 2 if is_complete else 3])]
    assert set(codes) == {0 if is_complete else 1}, result.err
    assert admin("verify", stdin=admin("export $all").out).code == 0


def test_a_scavenge_that_began_before_the_backup_counts_without_a_later_report(admin, server):
    server.append("account", *numbered(3))
    server.append("$scavenges-1", NewEvent.json("$scavengeStarted", {}))
    with once_the_end_is_fixed(lambda conn: conn.delete_stream("account", expected=ANY, hard=True)):
        assert "a scavenge running while stream 'account' hid events" in admin("export $all").err


@pytest.mark.parametrize("options", ["", "--count 1000"])
def test_an_export_of_the_log_has_no_password_hashes(admin, server, options):
    admin("user create shop --password-stdin", stdin="first")
    admin("user reset-password shop --password-stdin", stdin="second")
    accounts = [event.json() for event in server.call(lambda conn: read(conn, "$user-shop"))]
    exported = admin(f"export $all {options}").out
    assert [secret in exported for one in accounts for secret in (one["hash"], one["salt"])] == [False] * 4
    assert '"loginName":"shop"' in exported


@needs_sh
@pytest.mark.parametrize("fault", [None, "cut-off node", "scavenge", "killed"])
def test_the_manuals_recipe_keeps_the_previous_backup_and_a_private_file(admin, server, tmp_path, fault):
    """The recipe runs in a shell, whose `export` replays what a real one has printed."""
    server.append("orders", *numbered(3))
    if fault == "cut-off node":
        with patch("trio_extreme.cli.export.wait_for_streams", AsyncMock(return_value="it is behind")):
            result = admin("export $all")
    else:
        result = export_during(admin, server, truncate) if fault == "scavenge" else admin("export $all")
    printed = "\n".join(result.lines[:-1]) if fault == "killed" else result.out
    (tmp_path / "printed").write_text(printed, "utf-8")
    for name in ("backup.jsonl.gz", "new.jsonl.gz"):
        (tmp_path / name).write_bytes(gzip.compress(b"previous"))
    command = tmp_path / "trio-extreme"
    command.write_text(
        f'#!/bin/sh\n[ "$1" = export ] && exec cat printed\nexec {sys.executable} -m trio_extreme "$@"\n'
    )
    command.chmod(0o700)
    recipe = re.search(r"```sh\n(.*?)```", MANUAL.read_text("utf-8"), re.DOTALL)[1]
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    words = [shutil.which("sh"), "-c", recipe]
    done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, timeout=TIMEOUT, check=False)
    kept = gzip.decompress((tmp_path / "backup.jsonl.gz").read_bytes()).decode()
    assert (done.returncode, kept) == ((1, "previous") if fault else (0, printed))
    assert stat.S_IMODE((tmp_path / ("new.jsonl.gz" if fault else "backup.jsonl.gz")).stat().st_mode) == 0o600


# --- cut-overs and restores


def emit(server):
    use(server, lambda _, admin: admin.create_projection("shipping", QUERY, emit=True))
    server.append("orders", NewEvent.json("even", {}))
    settle(server)


def test_a_run_fails_until_the_target_has_the_emitted_streams(move):
    emit(move.old)
    result = move.cut_over()
    assert (bool(is_incomplete(result)), "the target lacks stream 'to-ship'" in result.err) == (True, True)
    move.mend()
    assert (move.cut_over().code, numbers(move.new, "to-ship")) == (0, [0])


@pytest.mark.parametrize("has_metadata", [False, True])
def test_a_stream_that_has_inherited_emitted_metadata_arrives(move, has_metadata):
    emit(move.old)
    (cause,) = move.old.call(lambda conn: read(conn, "to-ship"))
    move.old.append("parcel-1", NewEvent("Shipped", b"{}", cause.metadata))
    if has_metadata:
        move.old.call(lambda conn: conn.update_metadata("parcel-1", max_count=9))
        assert "the target lacks streams 'parcel-1', 'to-ship'" in move.cut_over().err
        assert move.cut_over("--emitted").code == 0
    else:
        move.mend()
        assert (move.cut_over().code, move.check()) == (0, {})
    assert numbers(move.new, "parcel-1") == [0]


def test_a_run_fails_until_it_has_placed_a_group(move):
    use(move.old, lambda conn, _: conn.create_persistent(ALL, "mail", PersistentSettings(start_from=START)))
    move.old.append("orders", *numbered(1))
    with_grpc, move.urls = move.urls, (move.urls[0], url_of(move.new, grpc=False, login="admin"))
    result = move.cut_over()
    assert (bool(is_incomplete(result)), "group 'mail' of '$all' is not placed" in result.err) == (True, True)
    move.urls = with_grpc
    assert move.cut_over().code == 0


@pytest.mark.parametrize("is_shifted", [False, True])
def test_a_run_fails_if_a_link_into_a_projected_stream_leads_to_another_event(move, is_shifted):
    if is_shifted:
        move.new.append("order-0", *numbered(1))
    move.old.append("order-1", *numbered(2))
    move.old.append("favourites", NewEvent("$>", b"1@$ce-order"))
    move.cut_over(*["--merge"] * is_shifted)
    settle(move.new)
    result = move.cut_over()
    assert (result.code, "links of stream 'favourites' lead to other events" in result.err) == (is_shifted, is_shifted)


def test_the_listed_commands_replace_the_initial_passwords_and_delete_nothing(move, monkeypatch):
    async def log_in(login):
        async with open_admin(url_of(move.new, login=f"{login}:a-long-password")) as admin:
            await admin.projections()

    for each in (move.old, move.new):
        use(each, lambda _, admin: admin.create_user("shop", "secret"))
    use(move.new, lambda _, admin: admin.create_user("monitor", "secret"))
    use(move.new, lambda conn, _: conn.create_persistent("jobs", "own"))
    monkeypatch.setattr("trio_extreme.embedded.requests.accounts._NOTICED_AFTER", 0)
    monkeypatch.setenv("TRIO_EXTREME_NEW_PASSWORD", "a-long-password")
    steps = steps_of(move.cut_over(), passwords=True)
    assert [step.startswith("# unless it is the target's own") for step in steps if " delete " in step] == [True] * 2
    for step in steps:
        move.follow(step)
    for login in ("admin", "ops"):
        trio.run(log_in, login)
    move.urls = move.urls[0], url_of(move.new, login="admin:a-long-password")
    assert "reset-password" not in move.cut_over().err


def test_a_check_that_may_not_compare_the_users_fails(admin, server, target):
    assert admin("copy --cut-over", server.admin_url, target.admin_url).code == 0
    with patch("trio_extreme.copying.check.compare_users", AsyncMock(side_effect=AccessDenied("no"))):
        admin("copy --check", server.admin_url, target.admin_url).assert_fails(1, "the check is incomplete", "$admins")


def test_a_copy_gets_the_streams_that_an_earlier_release_has_skipped(admin, server, target):
    for stream in ("$audit", "orders", "$quiet", "orders"):
        server.append(stream, *numbered(2))
    with (
        patch("trio_extreme.copying.selection.is_programs_own", lambda name: is_programs_own(name) and name[0] != "$"),
        patch("trio_extreme.copying.copier.copy_skipped", AsyncMock()),
    ):
        assert admin("copy --cut-over", server.admin_url, target.admin_url).code == 0
    assert numbers(target, "$audit") == []
    server.append("$audit", *numbered(1))
    runs = [admin("copy --cut-over", server.admin_url, target.admin_url) for _ in range(2)]
    assert [(run.code, "an earlier release has skipped" in run.err) for run in runs] == [(0, True), (0, False)]
    assert (numbers(target, "$audit"), numbers(target, "$quiet")) == ([0, 1, 2], [0, 1])
    assert admin("copy --check", server.admin_url, target.admin_url).code == 0
