"""Persistent subscriptions, with both clients."""

import json
from contextlib import ExitStack
from functools import partial

import pytest

from tests.clients.porting.guide import find_row, old_settings
from tests.clients.porting.outcomes import PATIENCE, failure, labels, outcome, take, types, up_to_last, wait_for
from trio_extreme import ALL, END, InvalidArgument, NakAction, PersistentSettings, blocking

pytestmark = pytest.mark.slow

PROMPT_CHECKPOINT = {"minCheckPointCount": 1}
"""The one default that the remedy keeps: with kurrentdbclient's 10, a quiet group repeats events after a restart."""


@pytest.fixture
def settings_of(official):
    """Return the settings of a group as the node has stored them."""

    def stored(group):
        (event,) = official.get_stream("$persistentSubscriptionConfig", backwards=True, limit=1)
        (entry,) = [entry for entry in json.loads(event.data)["entries"] if entry["group"] == group]
        del entry["group"]
        return entry

    return stored


@pytest.fixture
def join(official):
    """Join a group with kurrentdbclient, which by default takes its time to send acks and to stop."""
    return partial(official.read_subscription_to_stream, timeout=PATIENCE, max_ack_delay=0.02, stopping_grace=0.05)


@pytest.fixture
def new_group(store, official):
    """Create a stream with these events, and its group "group". Return the name of the stream."""

    def create(*types):
        stream = store.new_name()
        store.put(stream, *types)
        official.create_subscription_to_stream("group", stream)
        return stream

    return create


def parked(official, stream):
    return official.get_subscription_info("group", stream).parked_message_count


# --- administration


def test_the_default_settings(official, conn, settings_of):
    row = find_row("create_subscription_to_stream")
    official.create_subscription_to_stream("theirs", "orders")
    conn.create_persistent("orders", "ours")
    conn.create_persistent("orders", "remedied", row.remedy())
    row.check(
        theirs=settings_of("theirs") | PROMPT_CHECKPOINT, ours=settings_of("ours"), remedied=settings_of("remedied")
    )


def test_the_default_strategy_keeps_the_order(store, official, conn):
    row = find_row("create_subscription_to_stream")

    def busy_consumers(create):
        stream = store.new_name()
        create(stream)
        with ExitStack() as stack:
            for _ in range(2):
                stack.enter_context(conn.subscribe_persistent(stream, "group"))
            store.put(stream, *"ABCD")
            info = partial(official.get_subscription_info, "group", stream)
            wait_for(lambda: info().total_in_flight_messages == 4)
            return sum(1 for consumer in info().connections if consumer.in_flight_messages)

    row.check(
        theirs=busy_consumers(partial(official.create_subscription_to_stream, "group")),
        ours=busy_consumers(lambda stream: conn.create_persistent(stream, "group")),
        remedied=busy_consumers(lambda stream: conn.create_persistent(stream, "group", row.remedy())),
    )


def test_other_settings(official, conn, settings_of):
    cases = {
        "at-an-event": ({"stream_position": 2}, {"start_from": 2}),
        "resolving": ({"resolve_links": True}, {"resolve_link_tos": True}),
        "timing-out": ({"message_timeout": 12.5}, {"message_timeout": 12.5}),
    }
    for name, (theirs, ours) in cases.items():
        official.create_subscription_to_stream(f"theirs-{name}", "orders", **theirs)
        conn.ensure_persistent("orders", f"ours-{name}", old_settings().replace(**ours))
        assert settings_of(f"ours-{name}") == settings_of(f"theirs-{name}") | PROMPT_CHECKPOINT, name


def test_a_group_that_starts_at_the_end(store, official, conn):
    store.put("orders", "Old")
    official.create_subscription_to_stream("theirs", "orders", from_end=True)
    conn.create_persistent("orders", "ours", old_settings().replace(start_from=END))
    store.put("orders", "New", "Last")
    for group in ("theirs", "ours"):
        assert types(up_to_last(conn.subscribe_persistent("orders", group))) == ["New"], group


def test_a_group_on_all_streams(store, official, conn):
    row = find_row("create_subscription_to_all")
    store.put("exam-1", "Taken", "Result", "Results", "PersistentConfig1", "Last")
    official.create_subscription_to_all("theirs")
    conn.create_persistent(ALL, "ours", old_settings())
    theirs = up_to_last(official.read_subscription_to_all("theirs", timeout=PATIENCE))
    ours = up_to_last(conn.subscribe_persistent(ALL, "ours", in_flight=150))
    remedied = [event for event in ours if not row.remedy(event=event)]
    row.check(theirs=labels(theirs), ours=labels(ours), remedied=labels(remedied))


@pytest.mark.parametrize("method", ["update_persistent", "ensure_persistent"])
def test_an_update_with_one_setting(official, conn, admin, settings_of, method):
    update = conn.update_persistent if method == "update_persistent" else partial(conn.ensure_persistent, update=True)
    changes = {"max_retry_count": 3}
    for group in ("theirs", "ours"):
        official.create_subscription_to_stream(group, "orders", resolve_links=True, message_timeout=12.5)
    official.update_subscription_to_stream("theirs", "orders", **changes)
    update("orders", "ours", PersistentSettings(**changes))
    assert settings_of("ours") == settings_of("theirs")
    assert settings_of("ours")["maxRetryCount"] == 3


def test_changes_of_existing_and_missing_groups(store, official, conn, admin, new_group):
    calls = [
        (official.create_subscription_to_stream, conn.create_persistent),
        (official.update_subscription_to_stream, partial(conn.update_persistent, settings=old_settings())),
        (official.replay_parked_events, admin.replay_parked),
        (official.get_subscription_info, admin.group),
        (official.delete_subscription, conn.delete_persistent),
    ]
    for their_call, our_call in calls:
        for new_stream in (partial(new_group, "A"), store.new_name):
            their_stream = new_stream()
            our_stream = new_stream()
            assert failure(our_call, our_stream, "group") == failure(their_call, "group", their_stream), their_call
            assert failure(admin.group, our_stream, "group") == failure(admin.group, their_stream, "group"), their_call


def test_lists_of_groups(official, admin, new_group):
    streams = [new_group("A"), new_group("A")]
    theirs = {(info.event_source, info.group_name) for info in official.list_subscriptions()}
    assert {(info.stream, info.group) for info in admin.groups()} == theirs == {(one, "group") for one in streams}
    for stream in (streams[0], "missing"):
        theirs = [info.event_source for info in official.list_subscriptions_to_stream(stream)]
        assert [info.stream for info in admin.groups(stream)] == theirs


# --- consumers


def test_joining_a_missing_group(conn, join):
    theirs = outcome(lambda: take(join("group", "missing"), 1))
    assert outcome(take, conn.subscribe_persistent("missing", "group"), 1) == theirs


@pytest.mark.parametrize(
    ("action", "waiting", "parked_count"), [("ack", [], 0), ("skip", [], 0), ("park", [], 1), ("retry", ["A"], 0)]
)
def test_acks_and_naks(store, official, conn, join, new_group, *, action, waiting, parked_count):
    def theirs(stream):
        with join("group", stream) as events:
            event = next(events)
            if action == "ack":
                events.ack(event)
            else:
                events.nack(event, action)
            wait_until_reported(events, stream)

    def ours(stream):
        with blocking.fail_after(PATIENCE), conn.subscribe_persistent(stream, "group") as events:
            event = next(events)
            if action == "ack":
                events.ack(event)
            else:
                events.nak(event, action=NakAction[action.upper()])
            wait_until_reported(events, stream)

    def wait_until_reported(events, stream):
        if action == "retry":
            assert next(events).retry_count == 1
        else:
            wait_for(lambda: not official.get_subscription_info("group", stream).total_in_flight_messages)

    for consume in (theirs, ours):
        stream = new_group("A")
        consume(stream)
        wait_for(lambda stream=stream: not official.get_subscription_info("group", stream).connections)
        store.put(stream, "Last")
        assert types(up_to_last(conn.subscribe_persistent(stream, "group"))) == waiting, consume
        assert parked(official, stream) == parked_count, consume


def test_nak_rejects_the_name_of_an_action(conn, new_group):
    with blocking.fail_after(PATIENCE), conn.subscribe_persistent(new_group("A"), "group") as events:
        event = next(events)
        with pytest.raises(InvalidArgument, match="NakAction"):
            events.nak(event, action="park")


def test_a_handler_that_fails(official, conn, join, new_group):
    row = find_row("read_subscription_to_stream")

    def handle(event):
        if event.type == "Poison":
            raise ZeroDivisionError

    def loop(stream):
        with join("group", stream) as events:
            for event in events:
                handle(event)
                events.ack(event)

    def listen(stream, **options):
        def handle_and_stop(event):
            handle(event)
            listener.stop()

        listener = blocking.GroupListener(conn, stream, "group", handle_and_stop, **options)
        with blocking.fail_after(PATIENCE):
            listener.run()

    def result(consume):
        stream = new_group("Poison", "Last")
        try:
            consume(stream)
        except ZeroDivisionError:
            return "stopped", parked(official, stream)
        return "continued", wait_for(lambda: parked(official, stream))

    ours = result(listen)
    assert ours == ("continued", 1)
    row.check(theirs=result(loop), ours=ours, remedied=result(partial(listen, **row.arguments())))


def test_events_in_flight(official, conn, join, new_group):
    row = find_row("event_buffer_size")

    def capacity(subscribe):
        stream = new_group("A")
        with subscribe(stream):
            (consumer,) = official.get_subscription_info("group", stream).connections
        return consumer.available_slots + consumer.in_flight_messages

    ours = capacity(lambda stream: conn.subscribe_persistent(stream, "group"))
    assert ours == 10
    row.check(
        theirs=capacity(partial(join, "group")),
        ours=ours,
        remedied=capacity(lambda stream: conn.subscribe_persistent(stream, "group", **row.arguments())),
    )
