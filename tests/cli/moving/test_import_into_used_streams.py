"""A plain `import` only adds events. A restore carries deletions and metadata, also to a mirror."""

import json
import re

import pytest

from tests.cli.shell import numbered
from tests.support.copying import EMITTED, read
from tests.support.moves import url_of
from tests.support.upgrade_steps import code_in_step
from trio_extreme import Acl, NewEvent

pytestmark = pytest.mark.slow


@pytest.fixture
def server_options():
    return {"version": "23.10"}


@pytest.fixture
def target(start_server):
    return start_server(version="23.10")


@pytest.fixture(params=[False, True], ids=["tcp", "grpc"])
def transfer(request, admin, target):
    """A function that imports a new export of the source into the target."""
    url = url_of(target, grpc=request.param)
    return lambda *options, streams="$all": admin("import --url", url, *options, stdin=admin(f"export {streams}").out)


def data(server, stream):
    return [int(event.data) for event in server.call(lambda conn: read(conn, stream))]


def metadata(server, stream):
    return server.call(lambda conn: conn.get_metadata(stream))


def update(server, stream, **changes):
    server.call(lambda conn: conn.update_metadata(stream, **changes))


def test_a_deleted_stream_is_not_revived(server, target, transfer):
    server.append("person-1", *numbered(2))
    assert transfer(streams="person-1").code == 0
    target.delete("person-1", hard=False)
    for options in ((), ("--expected", "no-stream")):
        transfer(*options, streams="person-1").assert_fails(1, "'person-1' is deleted", "--expected 1, to revive it")
    assert target.call(lambda conn: conn.last_number("person-1")) is None
    assert (transfer("--expected", "1", streams="person-1").code, data(target, "person-1")) == (0, [0, 1])


def test_a_stream_that_cannot_be_read_stops_the_import_at_its_own_event(server, target, transfer):
    streams = [f"s{number:03}" for number in range(100)]
    for stream in streams:
        server.append(stream, *numbered(1))
    target.delete("s090", hard=True)
    transfer(streams=" ".join(streams)).assert_fails(1, "s090", "90 events imported")
    assert (data(target, "s089"), data(target, "s091")) == ([0], [])


# --- backups


@pytest.mark.parametrize("without", [(), ("format", "backup")], ids=["format 3", "format 2"])
def test_a_backup_is_rejected_at_its_first_line(admin, server, target, without):
    server.append("person-1", *numbered(2))
    update(server, "person-1", acl=Acl(read="jane"))
    lines = [line for line in admin("export $all").json_lines() if line["stream"].endswith("person-1")]
    text = "\n".join(json.dumps({key: line[key] for key in line if key not in without}) for line in lines)
    admin("import --batch 1 --url", target.admin_url, stdin=text).assert_fails(1, "is a backup", "--restore")
    assert data(target, "person-1") == []


@pytest.mark.parametrize("stream", ["$$person-1", "$settings", "$export-hidden-cart"])
def test_metadata_and_deletions_are_rejected_even_with_partial(admin, server, target, stream):
    server.append("person-1", *numbered(1))
    line = admin("export person-1").json()
    result = admin("import --partial --url", target.admin_url, stdin=json.dumps([line, line | {"stream": stream}]))
    result.assert_fails(1, repr(stream), "--restore")
    assert data(target, "person-1") == []


def test_the_lines_of_read_are_no_backup(admin, server, target):
    server.append("person-1", *numbered(2))
    lines = admin("read $all --filter-streams person-")
    assert lines.json_lines()[0]["position"]
    assert (admin("import --url", target.admin_url, stdin=lines.out).code, data(target, "person-1")) == (0, [0, 1])


def test_the_upgrade_step_adds_only_the_events_of_the_log(server, target, transfer):
    server.append("order-1", *numbered(1))
    update(server, "order-1", max_count=1)
    server.append("cart", *numbered(2))
    server.delete("cart", hard=False)
    for stream in ("order-1", "cart"):
        target.append(stream, *numbered(1, 7))
    (option,) = [code for code in code_in_step("passes a backup to `import`") if code.startswith("--exclude")]
    assert transfer(streams=f"$all {option}").code == 0
    assert (data(target, "order-1"), data(target, "cart")) == ([7, 0], [7])


# --- mirrors

MIRROR = code_in_step("uses `import --mirror`")[0].split()


@pytest.mark.parametrize("sees_deletion", [True, False])
def test_a_mirror_follows_deletions_recreations_and_metadata(server, target, transfer, sees_deletion):
    def mirror():
        result = transfer(*MIRROR)
        assert (result.code, data(target, "cart")) == (0, data(server, "cart")), result.err

    server.append("cart", *numbered(1, 7))
    # Like a mirror that a plain import has filled, this one has no record of a restore.
    assert transfer(streams="cart").code == 0
    for round_ in range(3):
        server.append("cart", *numbered(2, 10 * round_))
        update(server, "cart", max_count=5 + round_)
        mirror()
        assert metadata(target, "cart").max_count == 5 + round_
        server.delete("cart", hard=False)
        if sees_deletion:
            mirror()


def test_the_first_restore_to_a_mirror_applies_a_deletion(server, target, transfer):
    server.append("cart", *numbered(2))
    assert transfer(streams="cart").code == 0
    server.delete("cart", hard=False)
    assert (transfer(*MIRROR).code, data(target, "cart")) == (0, [])


def test_a_renumbered_mirror_is_rejected(server, target, transfer):
    server.append("cart", *numbered(3))
    update(server, "cart", truncate_before=1)
    assert transfer(streams="cart").code == 0
    transfer(*MIRROR).assert_fails(1, "'cart'")
    assert data(target, "cart") == [1, 2]


@pytest.mark.parametrize("hard", [False, True])
def test_a_mirror_keeps_a_stream_that_is_longer_than_the_deleted_one(server, target, transfer, hard):
    server.append("cart", *numbered(1))
    server.delete("cart", hard=hard)
    target.append("cart", *numbered(2, 7))
    transfer(*MIRROR).assert_fails(1, "the backup deletes stream 'cart'", "delete that stream yourself")
    assert data(target, "cart") == [7, 8]
    target.delete("cart", hard=False)
    assert transfer(*MIRROR).code == 0


def test_a_restore_can_be_repeated_after_a_program_has_recreated_a_deleted_stream(admin, server, target):
    server.append("cart", *numbered(1))
    server.delete("cart", hard=False)
    backup = admin("export $all").out
    for number in range(2):
        assert admin("import --restore --url", target.admin_url, stdin=backup).code == 0
        target.append("cart", *numbered(1, number))
    assert data(target, "cart") == [0, 1]


@pytest.mark.parametrize("change", ["truncated", "soft", "hard", "both ends"])
def test_a_newer_backup_is_of_the_same_server_although_it_lacks_the_first_event(admin, server, target, change):
    def restore():
        # The first line is that of a stream, as on a server whose earliest system events have expired.
        lines = [line for line in admin("export $all").lines if re.match(r'{"stream":"[^"]*-\d"', line)]
        return admin("import --restore --partial --url", target.admin_url, stdin="\n".join(lines))

    for stream, count in (("first-1", 5), ("kept-1", 150), ("last-1", 1)):
        server.append(stream, *numbered(count))
    assert restore().code == 0
    if change == "truncated":
        update(server, "first-1", truncate_before=3)
    else:
        server.delete("first-1", hard=change == "hard")
    if change == "both ends":
        server.delete("last-1", hard=False)
        update(server, "kept-1", truncate_before=120)
    server.append("kept-1", *numbered(1, 150))
    result = restore()
    assert (result.code, data(target, "kept-1")) == (0, data(server, "kept-1")), result.err


def test_a_backup_of_another_server_that_hides_the_same_numbers_is_rejected(admin, server, target, start_server):
    def restore(source):
        lines = [line for line in admin("export $all --url", source.admin_url).lines if 'orders","number' in line]
        return admin("import --restore --partial --url", target.admin_url, stdin="\n".join(lines))

    server.append("orders", *numbered(2))
    assert restore(server).code == 0
    other = start_server(version="23.10")
    other.append("orders", *numbered(5, 10))
    update(other, "orders", truncate_before=3)
    restore(other).assert_fails(1, "filled from another server", "--merge")
    assert data(target, "orders") == [0, 1]


# --- input that is not complete


def test_a_cut_off_export_fails_in_every_run_unless_it_is_accepted(admin, server, target):
    server.append("order-1", *numbered(10))
    backup = admin("export $all --exclude-system")
    cut = "\n".join(backup.lines[:-3])
    for _ in range(2):
        result = admin("import --url", target.admin_url, stdin=cut)
        assert (result.code, "is cut off" in result.err) == (1, True)
    assert admin("import --partial --url", target.admin_url, stdin=cut).code == 0
    assert admin("import --url", target.admin_url, stdin=backup.out).code == 0
    assert data(target, "order-1") == list(range(10))


def test_a_stream_that_only_looks_emitted_is_not_dropped_silently(server, target, transfer):
    server.append("parcel-1", NewEvent("Shipped", b"1", EMITTED))
    result = transfer(streams="parcel-1")
    assert (result.code, "the events of stream 'parcel-1' are left out" in result.err) == (1, True)
    assert (transfer("--stream", "parcel-1", streams="parcel-1").code, data(target, "parcel-1")) == (0, [1])


def test_an_import_that_skips_its_whole_input_fails(admin, transfer):
    admin("user create jane --password-stdin", stdin="sesame")
    transfer(streams="$users").assert_fails(1, "the events of stream '$users' are left out")
