"""Evaluates both columns of the guide's table of attributes for the same events."""

import pytest

from tests.clients.porting.guide import code_in, evaluate, table
from tests.clients.porting.outcomes import label
from trio_extreme import NewEvent

pytestmark = pytest.mark.slow

# Code that follows the equivalents in a cell belongs to a remark.
EQUIVALENTS = {
    theirs: ours
    for their_cell, our_cell in table("The attributes of an event")
    for theirs, ours in zip(code_in(their_cell), code_in(our_cell), strict=False)
}


def value_of(event, code):
    value = evaluate(f"event.{code}", event=event)
    return label(value) if code == "link" and value is not None else value


@pytest.mark.parametrize("resolve_links", [False, True])
def test_attributes(store, official, conn, resolve_links):
    conn.append("order-1", [NewEvent("Scanned", b"\xff", b"\xfe"), NewEvent.json("Paid", {})])
    store.put("links", "$>", data=b"1@order-1")
    their_events = list(official.read_all(filter_exclude=(), resolve_links=resolve_links))
    our_events = list(conn.read_all(resolve_links=resolve_links))
    assert any(event.link for event in our_events) == resolve_links
    for theirs, ours in zip(their_events, our_events, strict=True):
        assert ours.resolved
        for their_code, our_code in EQUIVALENTS.items():
            keeps_own_position = theirs.link is not None and our_code.startswith("position")
            expected = value_of(theirs.link if keeps_own_position else theirs, their_code)
            assert value_of(ours, our_code) == expected, (their_code, label(ours))
