"""A node's copy of the log: receiving, showing and truncating batches."""

import pytest

from tests.embedded.raw_client import new_events
from trio_extreme.embedded.cluster.log_copy import LogCopy
from trio_extreme.embedded.storage.records import LogPosition
from trio_extreme.embedded.storage.store import Store, Written
from trio_extreme.embedded.versions import find_version
from trio_extreme.model.values import ANY


@pytest.fixture
def copy():
    return LogCopy()


@pytest.fixture
def store(copy):
    return Store(find_version("4.1.1"), storage=copy)


def contents(copy):
    records = copy.forward(LogPosition(0, 0), 1000)
    streams = {
        name: (copy.last_number(name), list(copy.events(name, 0, 99))) for name in ("people", "orders", "$$people")
    }
    begins = [position for position in range(3000) if copy.begins(position)]
    transactions = {number: list(found) for number in range(3000) if (found := copy.transaction(number))}
    return copy.end, copy.last, records, streams, begins, transactions


def test_received_batches_are_invisible_until_they_are_shown(store, copy):
    written = []
    copy.on_write = lambda: written.append(len(copy.journal))
    store.append("people", ANY, new_events(2))
    assert (written, copy.shown) == ([2], 2)
    other = LogCopy()
    other.journal += copy.journal
    assert (other.end, other.last_number("people"), len(other.journal), other.shown) == (0, -1, 2, 0)
    assert [other.show(), other.show()] == [entry.batch for entry in copy.journal]
    assert contents(other) == contents(copy)


def test_truncating_restores_each_earlier_state(store, copy):
    store.append("people", ANY, new_events(2))
    transaction = store.begin("people", ANY)
    store.write(transaction, "people", new_events(1))
    states = [contents(copy)]
    store.write(transaction, "people", new_events(1))
    states.append(contents(copy))
    assert isinstance(store.commit(transaction, store.begun(transaction)), Written)
    states.append(contents(copy))
    store.append("orders", ANY, [])
    states.append(contents(copy))
    store.append("orders", ANY, new_events(3))
    states.append(contents(copy))
    store.delete("people", ANY, hard=True)
    for index, state in reversed(list(enumerate(states, 4))):
        assert copy.cut(index)
        assert (contents(copy), len(copy.journal), copy.shown) == (state, index, index)
        assert not copy.cut(index)


def test_hidden_batches_can_be_shown_again(store, copy):
    for _ in range(3):
        store.append("people", ANY, new_events(1))
    before = contents(copy)
    copy.hide(2)
    assert (copy.last_number("people"), copy.shown, len(copy.journal)) == (0, 2, 4)
    copy.hide(3)
    assert copy.shown == 2
    while copy.shown < 4:
        copy.show()
    assert contents(copy) == before


def test_a_partly_scavenged_batch_can_be_truncated(store, copy):
    store.append("people", ANY, new_events(1))
    store.append("people", ANY, new_events(2))
    copy.remove(copy.events("people", 1, 1))
    copy.cut(2)
    assert copy.last_number("people") == 0
    assert not copy.begins(copy.end)


def test_common_finds_where_two_copies_diverge(store, copy):
    other = LogCopy()
    for count in range(8):
        assert (copy.common(other), other.common(copy)) == (len(other.journal), len(other.journal))
        if count < 4:
            other.journal += copy.journal[len(other.journal) :]
        store.append("people", ANY, new_events(1))
    while other.shown < len(other.journal):
        other.show()
    fork = Store(find_version("4.1.1"), storage=other)
    common = len(other.journal)
    for _ in range(3):
        fork.append("people", ANY, new_events(1))
    assert (copy.common(other), other.common(copy)) == (common, common)
