"""Reads of `$all` and subscriptions to it, with both clients: filters, positions, indexes and notices."""

import re
from itertools import product

import pytest

from tests.clients.porting.guide import PAGE, find_row, old_filter
from tests.clients.porting.outcomes import PATIENCE, labels, position_of, take, types, up_to_last
from trio_extreme import END, Filter, InvalidArgument, blocking

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def middle(store):
    """Fill the log, and return the commit position of an event in its middle."""
    commit = store.put("order-1", "Placed", "PlacedAgain", "Paid")
    store.put("order-2", "PaidBack", "UnPaid", "Paid")
    store.put("exam-1", "Result", "Results", "PersistentConfig1", "$own", "Last")
    return commit


def test_reads(official, conn, middle):
    for commit, backwards, count in product([None, middle], [False, True], [1, 99]):
        theirs = official.read_all(commit_position=commit, backwards=backwards, limit=count)
        start = None if commit is None else position_of(commit)
        ours = conn.read_all(start=start, backwards=backwards, count=count, filter=old_filter())
        assert labels(ours) == labels(theirs), (commit, backwards, count)


def test_a_subscription_from_a_stored_position(official, conn, middle):
    theirs = up_to_last(official.subscribe_to_all(commit_position=middle, timeout=PATIENCE))
    ours = up_to_last(conn.subscribe_all(after=position_of(middle), filter=old_filter()))
    assert labels(ours) == labels(theirs)


def test_subscriptions_from_the_end(store, official, conn):
    def follow(subscription):
        return types(up_to_last(subscription, once_open=lambda: store.put("order-3", "New", "Last")))

    assert follow(official.subscribe_to_all(from_end=True, timeout=PATIENCE)) == ["New"]
    assert follow(conn.subscribe_all(start=END, filter=old_filter())) == ["New"]
    assert follow(official.subscribe_to_all(commit_position=official.get_commit_position(), timeout=PATIENCE)) == [
        "New"
    ]
    assert follow(conn.subscribe_all(after=conn.head(), filter=old_filter())) == ["New"]


@pytest.mark.parametrize("literal", [None, Filter.exclude_system()], ids=["none", "exclude_system"])
def test_the_default_filter(official, conn, literal):
    row = find_row("filter_exclude")
    row.check(
        theirs=labels(official.read_all()),
        ours=labels(conn.read_all(filter=literal)),
        remedied=labels(conn.read_all(**row.arguments())),
    )
    row.check(
        theirs=labels(up_to_last(official.subscribe_to_all(timeout=PATIENCE))),
        ours=labels(up_to_last(conn.subscribe_all(filter=literal))),
        remedied=labels(up_to_last(conn.subscribe_all(**row.arguments()))),
    )


@pytest.mark.parametrize("literal", [Filter.by_type("Paid"), Filter.by_type(regex="Paid")], ids=["name", "regex"])
def test_a_filter_for_one_type(official, conn, literal):
    row = find_row('filter_include=["Paid"]')
    row.check(
        theirs=labels(official.read_all(filter_include=["Paid"])),
        ours=labels(conn.read_all(filter=literal)),
        remedied=labels(conn.read_all(**row.arguments())),
    )


def test_a_filter_for_two_types(official, conn):
    (pattern,) = re.findall(r"`([^`]*A\|B[^`]*)`", PAGE)
    ours = conn.read_all(filter=Filter.by_type(regex=pattern.replace("A", "Placed").replace("B", "Paid")))
    assert labels(ours) == labels(official.read_all(filter_include=["Placed", "Paid"]))


def test_filters_for_prefixes(official, conn):
    by_type = official.read_all(filter_include=["Pl", "Res"], filter_by_prefix=True)
    assert labels(conn.read_all(filter=Filter.by_type("Pl", "Res"))) == labels(by_type)
    by_stream = official.read_all(filter_include=["order-"], filter_by_prefix=True, filter_by_stream_name=True)
    assert labels(conn.read_all(filter=Filter.by_stream("order-"))) == labels(by_stream)


def test_the_last_position(official, conn):
    row = find_row("get_commit_position")
    (last,) = row.remedy(conn=conn, filter=old_filter())
    row.check(theirs=official.get_commit_position(), ours=conn.head().commit, remedied=last.position.commit)
    assert all(event.position < conn.head() for event in conn.read_all())


def test_the_position_of_an_event_from_a_stream(official, conn):
    official.create_subscription_to_stream("group", "order-1")
    (theirs,) = official.get_stream("order-1", limit=1)
    ours = [
        *conn.read_stream("order-1", count=1),
        *take(conn.subscribe("order-1"), 1),
        *take(conn.subscribe_persistent("order-1", "group"), 1),
    ]
    assert [event.position for event in ours] == [position_of(theirs.commit_position)] * 3


@pytest.mark.parametrize("version", ["26.1"])
def test_indexes(official, conn, middle):
    orders = Filter.by_index("$idx-ce-order")
    for name in ("$idx-ce-order", "ce-order"):
        assert labels(conn.read_all(filter=orders)) == labels(official.read_index(name))
    with pytest.raises(InvalidArgument):
        Filter.by_index("ce-order")
    theirs = take(official.subscribe_to_index("$idx-ce-order", commit_position=middle, timeout=PATIENCE), 3)
    ours = take(conn.subscribe_all(after=position_of(middle), filter=orders), 3)
    assert labels(ours) == labels(theirs)


# With 23.10, kurrentdbclient gets no notice for a missing stream, and would wait for ever.
@pytest.mark.parametrize(("version", "stream"), [("23.10", None), ("26.1", None), ("26.1", "missing")])
def test_notices(official, conn, stream):
    row = find_row("include_caught_up")

    def until_caught_up(items):
        for item in items:
            yield item
            if type(item).__name__ == "CaughtUp":
                return

    def kinds(items):
        names = [type(item).__name__ for item in items]
        return ["Event" if name.endswith("Event") else name for name in names]

    if stream is None:
        theirs = official.subscribe_to_all(include_caught_up=True, timeout=PATIENCE)
        ours = conn.subscribe_all(filter=old_filter())
    else:
        theirs = official.subscribe_to_stream(stream, include_caught_up=True, timeout=PATIENCE)
        ours = conn.subscribe(stream)
    with blocking.fail_after(PATIENCE), theirs, ours as events:
        items = list(until_caught_up(events.with_notices()))
        row.check(
            theirs=kinds(until_caught_up(theirs)),
            ours=kinds(items),
            remedied=kinds(item for item in items if row.remedy(item=item)),
        )
