"""The placeholders of a restore stand where their events stood, so consumers that had passed those do not get them."""

import json
import time
from datetime import timedelta

import pytest

from tests.cli.shell import numbered
from tests.support.moves import url_of
from trio_extreme import END, NewEvent, Position, StreamMetadata


class Calendar:
    """The clock of the source, which begins a month ago."""

    days_ago = 30

    def __call__(self):
        return time.time() - self.days_ago * 86400


@pytest.fixture
def calendar():
    return Calendar()


@pytest.fixture
def server_options(calendar):
    return {"version": "23.10", "now": calendar}


@pytest.fixture
def new(start_server):
    return start_server(version="23.10")


@pytest.fixture
def export(admin, calendar):
    def export():
        calendar.days_ago = 0
        return admin("export $all")

    return export


def write_session(server, stream, count=1):
    server.call(lambda conn: conn.set_metadata(stream, StreamMetadata(max_age=timedelta(days=7))))
    server.append(stream, *numbered(count))


def log_of(server, after=None):
    """Return the streams and numbers of the events of programs."""

    async def read(conn):
        events = [event async for event in conn.read_all() if after is None or event.position > after]
        return [(event.stream, event.number) for event in events if not event.stream.startswith("$")]

    return server.call(read)


@pytest.mark.parametrize("grpc", [False, True])
@pytest.mark.parametrize("has_many_parts", [False, True])
def test_the_log_keeps_its_order(admin, server, new, export, *, grpc, has_many_parts, monkeypatch):
    if has_many_parts:
        # In a long log, a placeholder is written long before the metadata that deletes its stream.
        monkeypatch.setattr("trio_extreme.copying.reading.backup.LOG_PAGE", 1)
        monkeypatch.setattr("trio_extreme.copying.copier._PART_PAGES", 0)
    # These come before the first line of the backup.
    for stream in ("truncated", "deleted"):
        server.append(stream, *numbered(1))
    for index in range(3):
        write_session(server, f"session-{index}")
        server.append("orders", *numbered(1))
    server.call(lambda conn: conn.update_metadata("truncated", truncate_before=1))
    server.delete("deleted", hard=False)
    backup = export().out
    for written in (3, 0):
        result = admin("import --restore --url", url_of(new, grpc=grpc), stdin=backup)
        assert result.json() == {"events": written}
        assert "left out" not in result.err
        assert log_of(new) == log_of(server)
    assert new.call(lambda conn: conn.last_number("deleted")) is None
    assert admin("read truncated --url", new.admin_url).json_lines() == []


@pytest.mark.parametrize("ends_with_expired", [False, True])
def test_a_caught_up_listener_gets_placeholders_only_for_the_very_end(
    admin, server, new, export, *, tmp_path, ends_with_expired
):
    # A backup has two placeholders for a stream that got its limit between its events.
    server.append("session-0", *numbered(1))
    for index in range(5):
        write_session(server, f"session-{index}", 3)
    server.append("orders", *numbered(1))
    if ends_with_expired:
        write_session(server, "newest")
    store = tmp_path / "store.json"
    store.write_text(json.dumps({"totals": f"{server.call(lambda conn: conn.head())}@$all"}), "utf-8")
    backup = tmp_path / "backup.jsonl"
    backup.write_text(export().out, "utf-8")
    assert admin("import --restore --url", new.admin_url, backup).code == 0
    checkpoint = admin("translate", backup, new.admin_url, "--file", store, "totals").json()["checkpoint"]
    assert log_of(new, Position.parse(checkpoint.removesuffix("@$all"))) == [("newest", 0)] * ends_with_expired


def test_a_complete_backup_adds_the_placeholders_that_a_cut_off_one_lacked(admin, server, new, export):
    server.append("session", *numbered(1))
    write_session(server, "session", 2)
    server.append("orders", *numbered(1))
    backup = export()
    assert admin("import --restore --partial --url", new.admin_url, stdin="\n".join(backup.lines[:-1])).code == 0
    assert admin("import --restore --url", new.admin_url, stdin=backup.out).code == 0
    assert new.call(lambda conn: conn.append("session", numbered(1))).last == 3


def test_a_later_backup_is_recognised_although_its_oldest_placeholder_is_gone(admin, server, new, export):
    server.append("cart", *numbered(1))
    server.append("orders", *numbered(1))
    server.delete("cart", hard=False)
    for _ in range(2):
        assert admin("import --restore --url", new.admin_url, stdin=export().out).code == 0
        assert log_of(new) == log_of(server)
        server.append("cart", *numbered(1))


@pytest.mark.parametrize(("stream", "number", "position"), [("cart", 0, "C:50/P:50"), ("orders", 1, "C:10/P:10")])
def test_a_placeholder_with_an_impossible_position_stays_in_its_line(admin, server, stream, number, position):
    lines = [
        {"stream": "orders", "number": 0, "id": "1" * 32, "type": "Placed", "position": "C:50/P:50"},
        {"stream": stream, "number": number, "id": "2" * 32, "type": "$copy-placeholder", "position": position},
    ]
    assert admin("import --restore", stdin="\n".join(map(json.dumps, lines))).code == 0
    assert log_of(server) == [("orders", 0), (stream, number)]


def test_a_restore_that_an_earlier_release_has_finished_is_not_written_again(admin, server, new, export):
    async def name_the_last_line_as_0_8_0_did(conn):
        record = await conn.read_event("$copy-progress", END)
        members = record.json()
        members["copies"][0]["last"]["stream"] = "session"
        await conn.append("$copy-progress", NewEvent.json(record.type, members))

    write_session(server, "session")
    server.append("orders", *numbered(1))
    backup = export().out
    assert admin("import --restore --url", new.admin_url, stdin=backup).json() == {"events": 1}
    new.call(name_the_last_line_as_0_8_0_did)
    assert admin("import --restore --url", new.admin_url, stdin=backup).json() == {"events": 0}
