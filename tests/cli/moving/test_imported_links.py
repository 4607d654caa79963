"""A plain `import` writes no link that would lead to another event."""

import pytest

from tests.cli.shell import numbered
from trio_extreme import NewEvent

WRONG = "links of stream 'disputed' are left out, because they would lead to other events"


@pytest.fixture
def target(start_server):
    return start_server()


def link(text):
    return NewEvent("$>", text.encode())


def linked(admin, server):
    return admin("read disputed --format %d --url", server.admin_url).out


@pytest.mark.parametrize("streams", ["order-1 disputed", "disputed order-1", "$all --exclude-system"])
@pytest.mark.parametrize("cause", [None, "truncated source", "own events"])
def test_a_link_arrives_only_if_its_event_keeps_its_number(admin, server, target, streams, cause):
    server.append("order-1", *numbered(3))
    server.append("disputed", NewEvent("Opened", b"a"), link("1@order-1"), NewEvent("Closed", b"z"))
    if cause == "truncated source":
        admin("meta set order-1 --truncate-before 1")
    if cause == "own events":
        target.append("order-1", *numbered(1, 7))
    exported = admin(f"export {streams}").out
    for _ in range(2):
        result = admin("import --url", target.admin_url, stdin=exported)
        assert (result.code, WRONG in result.err) == ((1, True) if cause else (0, False)), result.err
    assert linked(admin, target) == ("az" if cause else "a1z")


def test_a_link_to_a_lost_event_does_not_lead_to_another(admin, server, target):
    server.append("order-1", *numbered(2))
    server.append("disputed", link("0@order-1"))
    admin("meta set order-1 --truncate-before 1")
    result = admin("import --url", target.admin_url, stdin=admin("export $all --exclude-system").out)
    assert (result.code, WRONG in result.err, linked(admin, target)) == (1, True, "")


def test_a_link_to_an_event_of_an_earlier_import_arrives(admin, server, target):
    server.append("order-1", *numbered(2))
    assert admin("import --url", target.admin_url, stdin=admin("export order-1").out).code == 0
    server.append("disputed", NewEvent("Opened", b"a"), link("0@order-1"), link("1@disputed"))
    exported = admin("export disputed").out + admin("export order-1 --from 1").out
    assert admin("import --url", target.admin_url, stdin=exported).code == 0
    assert linked(admin, target) == linked(admin, server)


@pytest.mark.parametrize(("stream", "code"), [("disputed", 1), ("$ce-order", 2)])
def test_an_export_of_only_links_is_refused(admin, server, stream, code):
    server.append("order-1", *numbered(1))
    server.append(stream, link("0@order-1"))
    admin("export", stream).assert_fails(code, "only links", "export the streams of the linked events")
