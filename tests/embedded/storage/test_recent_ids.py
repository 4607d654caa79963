from hypothesis import given, strategies as st

from trio_extreme.embedded.storage.recent_ids import RecentIds


@given(st.lists(st.lists(st.binary(min_size=1, max_size=1), min_size=1, max_size=3), max_size=20))
def test_recent_ids_are_remembered_with_their_first_number(appends):
    # Ten ids fit in.
    recent, numbers = RecentIds(limit=10 * (28 + 2 * len("people"))), []
    for ids in appends:
        known = {event_id: recent.find(event_id, "people") for event_id in ids}
        recent.add("people", len(numbers), ids)
        for event_id in ids:
            new = len(numbers) + ids.index(event_id)
            # An id that was repeated is forgotten with its first event.
            expected = (new,) if known[event_id] is None else (known[event_id], None)
            assert recent.find(event_id, "people") in expected
            assert recent.find(event_id, "orders") is None
        numbers += ids
    assert len(recent._by_id) <= sum(len(events.ids) for events in recent._by_age) <= 10
