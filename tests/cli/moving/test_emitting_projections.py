"""`copy`, `translate` and a restore with a projection that emits."""

import pytest

from tests.support.projecting import amounts, query
from trio_extreme import ANY, Acl, NewEvent, open_admin

pytestmark = [pytest.mark.slow, pytest.mark.node_options(projections=True)]


@pytest.fixture
def other(start_server):
    return start_server(version="23.10", projections=True)


@pytest.fixture(autouse=True)
def _invoices(server):
    server.append("order-1", *(NewEvent.json("Placed", {"n": n}) for n in (1, 2, 3)))
    deploy(server)


def deploy(server):
    async def create(conn):
        async with open_admin(server.admin_url) as admin:
            await admin.ensure_projection("p", query(), emit=True, watch=0)
        async with conn.subscribe("invoices") as invoices:
            await anext(invoices)

    server.call(create)


def test_a_move_says_what_it_cannot_do(cli, server, other):
    urls = server.admin_url, other.admin_url
    server.call(lambda conn: conn.update_metadata("order-1", truncate_before=1))
    assert cli("copy --cut-over", *urls).err.startswith("projection 'p' reads stream 'order-1'")
    early = cli("copy --check", *urls)
    assert [line["difference"].partition(";")[0] for line in early.json_lines(1)] == [
        "projection 'p' is not on the target",
        "it is missing on the target, where projection 'p' has not emitted it",
    ]
    deploy(other)
    late = cli("copy --check", *urls)
    assert [line["stream"] for line in late.json_lines(1)] == ["$projections-p", "invoices"]
    position = server.call(lambda conn: conn.head())
    translated = cli("translate", *urls, f"{position}@$all")
    assert translated.code == 0
    assert f"({position}@$all): its listener can get the events of stream 'invoices' a second time" in translated.err


@pytest.mark.parametrize(("before", "shown"), [(2, [3]), (3, []), (None, [])], ids=["some", "all", "deleted"])
def test_a_repeated_restore_hides_and_protects_what_is_emitted_again(admin, server, other, before, shown):
    if before is None:
        server.call(lambda conn: conn.delete_stream("invoices", expected=ANY))
    else:
        server.call(lambda conn: conn.update_metadata("invoices", truncate_before=before, acl=Acl(read="hr")))
    backup = admin("export $all").out
    assert admin("import --restore --url", other.admin_url, stdin=backup).code == (1 if shown else 0)
    deploy(other)
    assert admin("import --restore --url", other.admin_url, stdin=backup).code == 0
    assert other.call(amounts) == shown
    acls = [each.call(lambda conn: conn.get_metadata("invoices")).acl for each in (server, other)]
    assert acls[0] == acls[1]
