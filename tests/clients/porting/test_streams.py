"""Reads of a stream and subscriptions to it, with both clients."""

from functools import partial
from itertools import product

import pytest

from tests.clients.porting.guide import find_row
from tests.clients.porting.outcomes import PATIENCE, failure, labels, outcome, types, up_to_last
from tests.clients.porting.store import STATES
from trio_extreme import END

pytestmark = pytest.mark.slow

READS = [
    ({}, {}),
    ({"limit": 0}, {"count": 0}),
    ({"limit": 2}, {"count": 2}),
    ({"stream_position": 1}, {"start": 1}),
    ({"stream_position": 99}, {"start": 99}),
    ({"backwards": True}, {"backwards": True}),
    ({"backwards": True, "limit": 1}, {"backwards": True, "count": 1}),
    ({"backwards": True, "stream_position": 1}, {"backwards": True, "start": 1}),
]


def read(method, stream, **options):
    return outcome(lambda: labels(method(stream, **options)))


def test_reads(store, official, conn):
    streams = {state: store.new_stream(state) for state in STATES}
    for state, (their_options, our_options) in product(STATES, READS):
        ours = read(conn.read_stream, streams[state], **our_options)
        for method in (official.read_stream, official.get_stream):
            assert ours == read(method, streams[state], **their_options), (state, our_options)


def test_the_version_of_a_stream_that_exists(store, official, conn):
    for state in ("plain", "truncated", "recreated", "tombstoned"):
        stream = store.new_stream(state)
        assert outcome(conn.last_number, stream) == outcome(official.get_current_version, stream), state


def test_the_result_of_get_stream(store, official, conn):
    row = find_row("get_stream")
    stream = store.new_stream("plain")
    empty = store.new_stream("plain")
    official.set_stream_metadata(empty, metadata={"$tb": 3})

    def loop_twice(get):
        events = get(stream)
        return labels(events), labels(events)

    def use_as_condition(get):
        return bool(get(empty))

    def catch_without_loop(get):
        return failure(get, "missing")

    for use in (loop_twice, use_as_condition, catch_without_loop):
        row.check(
            theirs=use(official.get_stream),
            ours=use(conn.read_stream),
            remedied=use(lambda stream: row.remedy(conn=conn, stream=stream)),
        )


def test_subscriptions(store, official, conn):
    def follow(subscribe, state):
        stream = store.new_stream(state)
        return types(up_to_last(subscribe(stream), once_open=lambda: store.put(stream, "New", "Last")))

    starts = [({}, {}), ({"stream_position": 1}, {"after": 1}), ({"from_end": True}, {"start": END})]
    for state, (their_options, our_options) in product(["plain", "truncated", "deleted", "recreated"], starts):
        theirs = follow(partial(official.subscribe_to_stream, timeout=PATIENCE, **their_options), state)
        ours = follow(partial(conn.subscribe, **our_options), state)
        assert ours == theirs, (state, our_options)


def test_the_default_for_links(store, official, conn):
    row = find_row("resolve_links=False")
    stream = store.new_links()
    row.check(
        theirs=labels(official.get_stream(stream)),
        ours=labels(conn.read_stream(stream)),
        remedied=labels(conn.read_stream(stream, **row.arguments())),
    )
    theirs = up_to_last(official.subscribe_to_stream(stream, timeout=PATIENCE))
    ours = up_to_last(conn.subscribe(stream))
    row.check(
        theirs=labels(theirs),
        ours=labels(ours),
        remedied=labels(up_to_last(conn.subscribe(stream, **row.arguments()))),
    )
    row.check(
        theirs=[event.stream_position for event in theirs],
        ours=[event.number for event in ours],
        remedied=[row.remedy(1, event=event) for event in ours],
    )


def test_links_to_deleted_events(store, official, conn):
    row = find_row("resolve_links=True")
    stream = store.new_links()
    official.create_subscription_to_stream("theirs", stream, resolve_links=True)
    official.create_subscription_to_stream("ours", stream, resolve_links=True)

    def compare(theirs, ours):
        ours = list(ours)
        remedied = [event for event in ours if row.remedy(event=event)]
        row.check(theirs=labels(theirs), ours=labels(ours), remedied=labels(remedied))

    compare(official.get_stream(stream, resolve_links=True), conn.read_stream(stream))
    compare(official.read_all(resolve_links=True, filter_exclude=()), conn.read_all(resolve_links=True))
    compare(
        up_to_last(official.subscribe_to_stream(stream, resolve_links=True, timeout=PATIENCE)),
        up_to_last(conn.subscribe(stream)),
    )
    compare(
        up_to_last(official.read_subscription_to_stream("theirs", stream, timeout=PATIENCE)),
        up_to_last(conn.subscribe_persistent(stream, "ours")),
    )
