"""`export '$all'` with `import --restore` and `translate`, and what plain `import` leaves out."""

import json
import time
from datetime import timedelta
from uuid import uuid4

import pytest
import trio

from tests.cli.exporting import numbers, wait_for_links
from tests.cli.shell import numbered
from tests.support.copying import EAGER, EMITTED, read, shown
from trio_extreme import Connection, Filter, NakAction, NewEvent, StreamDeleted, open_connection


@pytest.fixture
def server_options():
    return {"projections": True}


@pytest.fixture
def other(start_server):
    return start_server(version="23.10", projections=True)


@pytest.fixture
def grpc(other):
    return f"esdb://admin:changeit@127.0.0.1:{other.http_port}?tls=false"


def truncate(server, stream, before):
    server.call(lambda conn: conn.update_metadata(stream, truncate_before=before))


def fill(server):
    for stream in ("cut", "whole", "empty", "soft", "hard", "whole"):
        server.append(stream, *numbered(3))
    truncate(server, "cut", 2)
    truncate(server, "empty", 3)
    server.delete("soft", hard=False)
    server.delete("hard", hard=True)


@pytest.mark.slow
def test_a_restore_keeps_numbers_order_and_deletions(admin, server, other, grpc):
    fill(server)
    backup = admin("export $all").out
    result = admin("import --restore --url", grpc, stdin=backup)
    assert result.json() == {"events": 7}
    assert "8 hidden placeholders will take" in result.err
    assert admin("import --restore --url", grpc, stdin=backup).json() == {"events": 0}
    assert other.call(shown) == server.call(shown)
    for stream in ("cut", "empty", "soft"):
        other.append(stream, NewEvent("new"))
    assert [numbers(other, stream) for stream in ("cut", "empty", "soft")] == [[2, 3], [3], [3]]
    with pytest.RaisesGroup(StreamDeleted, allow_unwrapped=True):
        numbers(other, "hard")


def test_a_backup_has_nothing_of_deleted_events(admin, server):
    server.append("gone", NewEvent("secret type", b"secret data"))
    server.delete("gone", hard=False)
    lines = [line for line in admin("export $all").lines if '"$export-hidden-gone"' in line or '"gone"' in line]
    assert [json.loads(line)["type"] for line in lines if "secret" in line or "hidden" in line] == ["$copy-placeholder"]


def test_an_export_of_format_1_is_restored(admin, server, other, tmp_path):
    fill(server)
    lines = [line for line in admin("export $all").json_lines() if not line["stream"].startswith("$export")]
    backup, later = tmp_path / "backup.jsonl", ("position", "format", "backup")
    backup.write_text("".join(json.dumps({k: v for k, v in line.items() if k not in later}) + "\n" for line in lines))
    assert admin("import --restore --url", other.admin_url, backup).code == 0
    other.append("empty", NewEvent("new"))
    assert [numbers(other, stream) for stream in ("cut", "empty")] == [[2], [3]]
    admin("translate", backup, other.admin_url, "C:0/P:0@$all").assert_fails(1, "the export has no positions")


def test_a_restore_invents_no_stream_that_had_only_metadata(admin, server, other):
    truncate(server, "planned", 5000)
    assert admin("import --restore --url", other.admin_url, stdin=admin("export $all").out).code == 0
    assert other.call(lambda conn: conn.get_metadata("planned")).truncate_before == 5000
    assert admin("append planned Created --expected no-stream --url", other.admin_url).json()["first"] == 0


def test_translate_reads_a_backup_whose_path_looks_like_a_connection_string(admin, server, other, tmp_path):
    server.append("people", *numbered(1))
    backup = tmp_path / "date=2026-12-31.jsonl"
    backup.write_text(admin("export $all").out, "utf-8")
    assert admin("import --restore --url", other.admin_url, backup).code == 0
    assert admin("translate", backup, other.admin_url, "0@people").json()["checkpoint"] == "0@people"


def test_a_backup_has_what_was_hidden_only_while_it_was_made(admin, server, other, monkeypatch):
    async def head_then_hide(conn, head=Connection.head):
        end = await head(conn)
        await conn.update_metadata("account", truncate_before=3)
        await conn.append("latest", numbered(1))
        await conn.delete_stream("cart", expected=2, hard=True)
        return end

    for stream, limit in (("account", {"truncate_before": 1}), ("latest", {"max_count": 1}), ("cart", {})):
        server.append(stream, *numbered(3))
        server.call(lambda conn, stream=stream, limit=limit: conn.update_metadata(stream, **limit))
    before = server.call(shown)
    with monkeypatch.context() as patch:
        patch.setattr(Connection, "head", head_then_hide)
        backup = admin("export $all").out
    assert admin("import --restore --url", other.admin_url, stdin=backup).code == 0
    assert other.call(shown) == before


def test_events_that_have_expired_since_the_backup_stay_hidden(cli, start_server, other):
    old = start_server(now=lambda: time.time() - 60 * 86400)
    old.call(lambda conn: conn.update_metadata("tokens", max_age=timedelta(days=30)))
    old.append("tokens", *numbered(2))
    cli("import --restore --url", other.admin_url, stdin=cli("export $all --url", old.admin_url).out)
    other.append("tokens", NewEvent("new"))
    assert numbers(other, "tokens") == [2]


def test_groups_users_and_checkpoints_come_from_the_backup(admin, server, other, tmp_path):
    server.append("order-0", *numbered(2))
    server.delete("order-0", hard=True)
    server.append("order-1", *numbered(3))
    wait_for_links(server, "$ce-order", 6)
    server.call(
        lambda conn: conn.create_persistent("$ce-order", "g", EAGER.replace(start_from=5, resolve_link_tos=False))
    )
    admin("user create former --password-stdin", stdin="sesame")
    admin("user disable former")
    backup, store = tmp_path / "backup.jsonl", tmp_path / "checkpoints.json"
    backup.write_text(admin("export $all").out, "utf-8")
    result = admin("import --restore --url", other.admin_url, backup)
    assert "user create former" in result.err
    assert "user disable former" in result.err
    links = [event.data for event in other.call(lambda conn: read(conn, "$ce-order", resolve_links=False))]
    second = links.index(b"1@order-1")
    assert second != 4

    async def first_delivered(conn):
        async with conn.subscribe_persistent("$ce-order", "g") as consumer:
            return (await anext(consumer)).data

    assert other.call(first_delivered) == b"2@order-1"
    translate = ("translate", backup, other.admin_url)
    assert admin(*translate, "4@$ce-order").json() == {"given": "4@$ce-order", "checkpoint": f"{second}@$ce-order"}
    store.write_text('{"totals": "4@$ce-order"}')
    for _ in range(2):
        assert admin(*translate, "--file", store, "totals").code == 0
        assert json.loads(store.read_text())["totals"] == f"{second}@$ce-order"


def test_a_group_on_the_log_comes_from_the_backup(cli, start_server, grpc):
    old = start_server(version="26.1")
    url = f"esdb://admin:changeit@127.0.0.1:{old.http_port}?tls=false"

    async def handle_two(conn):
        await conn.create_persistent("$all", "g", EAGER, filter=Filter.by_stream("s"))
        await conn.append("s", numbered(3))
        async with conn.subscribe_persistent("$all", "g", in_flight=1) as consumer:
            await consumer.nak(await anext(consumer), action=NakAction.PARK)
            await consumer.ack(await anext(consumer))
            with trio.fail_after(20):
                async with conn.subscribe("$persistentsubscription-$all::g-checkpoint", start=1) as checkpoints:
                    await anext(checkpoints)

    async def look():
        async with open_connection(grpc) as conn, conn.subscribe_persistent("$all", "g") as consumer:
            parked = await read(conn, "$persistentsubscription-$all::g-parked")
            return (await anext(consumer)).number, [event.number for event in parked]

    old.call(handle_two)
    assert cli("import --restore --url", grpc, stdin=cli("export $all --url", url).out).code == 0
    assert trio.run(look) == (1, [0])


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"number": None}, 'it has no "number"'),
        ({"number": 0}, "comes after its event 0"),
        ({"number": "1"}, "number must be"),
        ({"created": "noon"}, "created must be"),
        ({"position": 5}, "position must look like"),
    ],
)
def test_a_wrong_line_prevents_the_whole_restore(admin, server, change, words):
    lines = [{"stream": "s", "number": number, "id": str(uuid4()), "type": "x"} for number in range(2)]
    text = "\n".join(map(json.dumps, (lines[0], lines[1] | change)))
    admin("import --restore", stdin=text).assert_fails(1, "line 2 of the input", words)
    assert numbers(server, "s") == []


@pytest.mark.parametrize("options", ["--restore --stream s", "--restore --expected 3", "--merge", "--renumber"])
def test_options_of_the_other_kind_of_import_are_refused(cli, options):
    cli(f"import {options}").assert_fails(2, "--restore")


# --- plain import


def test_a_second_restore_carries_a_truncation(admin, server, other):
    server.append("s", *numbered(5))
    for before in (0, 3):
        truncate(server, "s", before)
        assert admin("import --restore --url", other.admin_url, stdin=admin("export $all").out).code == 0
    assert numbers(other, "s") == [3, 4]


@pytest.mark.parametrize("options", ["--batch 2", "--restore"])
def test_events_that_share_an_id_are_all_imported_once(admin, server, other, options):
    same = uuid4()
    for number in range(3):
        server.call(lambda conn, n=number: conn.append("s", NewEvent("x", b"%d" % n, id=same), expected=n - 1))
    for _ in range(2):
        assert admin(f"import {options} --url", other.admin_url, stdin=admin("export s").out).code == 0
    assert [event.data for event in other.call(lambda conn: read(conn, "s"))] == [b"0", b"1", b"2"]


def test_an_import_leaves_out_what_servers_and_projections_write(admin, server, other):
    server.append("order-1", *numbered(1))
    server.append("$audit", *numbered(1))
    server.append("invoices", NewEvent("Invoice", b"{}", EMITTED))
    admin("user create jane --password-stdin", stdin="sesame")
    exported = admin("export order-1 $audit invoices $users").out
    result = admin("import --partial --url", other.admin_url, stdin=exported)
    assert result.values("stream") == [("order-1",), ("$audit",)]
    assert "left out stream '$users', which servers write; see --stream" in result.err
    assert "left out stream 'invoices', which projections write; see --emitted" in result.err
    assert admin("import --emitted --url", other.admin_url, stdin=exported).values("imported") == [(0,), (0,), (1,)]
