"""A plain `import` changes no stream of the target's own, and `--mirror` carries deletions and metadata."""

import pytest

from tests.cli.shell import numbered
from tests.support.copying import EMITTED, read
from tests.support.moves import url_of
from trio_extreme import Acl, DefaultAcl, NewEvent

pytestmark = pytest.mark.slow

OWN = "this server's own"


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
    return lambda *options, streams="$all": admin("import --url", url, *options, stdin=admin("export", streams).out)


def data(server, stream):
    return [int(event.data) for event in server.call(lambda conn: read(conn, stream))]


def metadata(server, stream):
    return server.call(lambda conn: conn.get_metadata(stream))


def update(server, stream, **changes):
    server.call(lambda conn: conn.update_metadata(stream, **changes))


def assert_withholds(result, stream):
    assert (result.code, f"{OWN} {stream!r}" in result.err) == (1, True), result.err


def test_a_stream_of_the_target_is_not_deleted(server, target, transfer):
    server.append("order-1", *numbered(3))
    server.delete("order-1", hard=False)
    server.append("product-1", *numbered(1))
    target.append("order-1", *numbered(2, 7))
    for _ in range(2):
        assert_withholds(transfer(), "order-1")
    assert transfer("--no-delete").code == 0
    assert (data(target, "order-1"), data(target, "product-1")) == ([7, 8], [0])
    target.delete("order-1", hard=False)
    assert transfer().code == 0


@pytest.mark.parametrize("own", ["events", "metadata", "an event in the middle"])
def test_the_metadata_of_a_stream_of_the_target_stays(admin, server, target, transfer, own):
    server.append("salaries", *numbered(1))
    if own == "an event in the middle":
        assert transfer().code == 0
    if own == "metadata":
        update(target, "salaries", acl=Acl(read="payroll"))
    else:
        target.append("salaries", *numbered(1, 7))
    before = metadata(target, "salaries")
    server.append("salaries", *numbered(1, 1))
    update(server, "salaries", max_count=9)
    for _ in range(2):
        assert_withholds(transfer(), "salaries")
    assert (metadata(target, "salaries"), data(target, "salaries")[-1]) == (before, 1)
    assert admin("meta set salaries --max-count 9 --read none --url", target.admin_url).code == 0
    assert transfer().code == 0


@pytest.mark.parametrize("has_streams", [False, True])
@pytest.mark.parametrize("stream", ["$settings", "$all", "$ce-order"])
def test_permissions_for_all_streams_need_a_target_without_its_own(server, target, transfer, stream, has_streams):
    server.append("order-1", *numbered(1))
    if stream == "$settings":
        acl = Acl(read="staff", write=(), delete=(), read_metadata=(), write_metadata=())
        server.call(lambda conn: conn.set_default_acl(DefaultAcl(user_streams=acl)))
    else:
        update(server, stream, acl=Acl(read="staff"))
    if has_streams:
        target.append("customer-1", *numbered(1))
    assert [transfer().code for _ in range(2)] == [has_streams] * 2
    stored = target.call(lambda conn: read(conn, stream if stream == "$settings" else f"$${stream}"))
    assert any(b"staff" in event.data for event in stored) != has_streams


def test_a_stream_of_an_earlier_import_gets_its_first_metadata(server, target, transfer):
    server.append("salaries", *numbered(2))
    assert transfer().code == 0
    update(server, "salaries", acl=Acl(read="payroll"))
    server.append("salaries", *numbered(1, 2))
    assert [transfer().code for _ in range(2)] == [0, 0]
    assert metadata(target, "salaries").acl.read == ("payroll",)


@pytest.mark.parametrize("options", [(), ("--mirror",), ("--expected", "no-stream")])
def test_a_deleted_stream_is_not_revived(server, target, transfer, options):
    update(server, "person-1", max_count=9)
    server.append("person-1", *numbered(2))
    assert transfer(*options).code == 0
    target.delete("person-1", hard=False)
    transfer(*options).assert_fails(1, "'person-1' is deleted", "--expected 1, to revive it")
    assert target.call(lambda conn: conn.last_number("person-1")) is None
    assert (transfer("--expected", "1", streams="person-1").code, data(target, "person-1")) == (0, [0, 1])


@pytest.mark.parametrize("sees_deletion", [True, False])
def test_a_mirror_follows_deletions_recreations_and_metadata(server, target, transfer, sees_deletion):
    def mirror():
        result = transfer("--mirror")
        assert (result.code, data(target, "cart")) == (0, data(server, "cart")), result.err

    for round_ in range(3):
        server.append("cart", *numbered(2, 10 * round_))
        update(server, "cart", max_count=5 + round_)
        mirror()
        assert metadata(target, "cart").max_count == 5 + round_
        server.delete("cart", hard=False)
        if sees_deletion:
            mirror()


def test_a_renumbered_mirror_keeps_its_deleted_events_hidden(server, target, transfer):
    server.append("cart", *numbered(3))
    update(server, "cart", truncate_before=1)
    assert transfer("--mirror").code == 0
    server.delete("cart", hard=False)
    assert transfer("--mirror").code == 0
    server.append("cart", *numbered(1, 7))
    assert (transfer("--mirror").code, data(target, "cart")) == (0, [7])


def test_a_mirror_keeps_a_stream_that_is_longer_than_the_deleted_one(server, target, transfer):
    server.append("cart", *numbered(1))
    server.delete("cart", hard=False)
    target.append("cart", *numbered(2, 7))
    assert_withholds(transfer("--mirror"), "cart")
    assert data(target, "cart") == [7, 8]


def test_a_hundred_own_streams_are_kept_and_some_are_named(server, target, transfer):
    async def fill(conn, *, deletes):
        for number in range(100):
            await conn.append(f"s{number:02}", numbered(1))
            if deletes:
                await conn.delete_stream(f"s{number:02}", expected=0)

    server.call(lambda conn: fill(conn, deletes=True))
    target.call(lambda conn: fill(conn, deletes=False))
    result = transfer()
    assert (result.code, "'s09', …" in result.err, data(target, "s99")) == (1, True, [0])


# --- input that is not complete


def test_a_cut_off_backup_fails_in_every_run_unless_it_is_accepted(admin, server, target):
    server.append("order-1", *numbered(10))
    backup = admin("export $all")
    cut = "\n".join(backup.lines[:-3])
    for _ in range(2):
        result = admin("import --url", target.admin_url, stdin=cut)
        assert (result.code, "is cut off" in result.err) == (1, True)
    assert admin("import --partial --url", target.admin_url, stdin=cut).code == 0
    assert admin("import --url", target.admin_url, stdin=backup.out).code == 0
    assert data(target, "order-1") == list(range(10))


@pytest.mark.parametrize("streams", ["$all", "parcel-1"])
def test_a_stream_that_only_looks_emitted_is_not_dropped_silently(server, target, transfer, streams):
    server.append("parcel-1", NewEvent("Shipped", b"1", EMITTED))
    result = transfer(streams=streams)
    assert (result.code, "the events of 'parcel-1' are left out" in result.err) == (1, True)
    assert (transfer("--stream", "parcel-1", streams="parcel-1").code, data(target, "parcel-1")) == (0, [1])


@pytest.mark.parametrize("options", ["--mirror --stream s", "--no-delete --stream s", "--mirror --restore"])
def test_options_without_an_effect_are_rejected(cli, options):
    cli(f"import {options}").assert_fails(2, "not go with")


def test_an_import_that_skips_its_whole_input_fails(admin, transfer):
    admin("user create jane --password-stdin", stdin="sesame")
    transfer(streams="$users").assert_fails(1, "the events of '$users' are left out")
