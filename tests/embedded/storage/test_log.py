from tests.embedded.talk import new_event
from trio_extreme.embedded.storage.log import Log
from trio_extreme.embedded.storage.records import LogPosition, make_event, make_record
from trio_extreme.embedded.storage.storage import Batch, MemoryStorage

FIRST = 168
START = LogPosition(0, 0)


def filled(count=5):
    """Events of 100 bytes each."""
    log = Log(MemoryStorage())
    write(log, range(count))
    return log


def write(log, numbers, *, mark=0):
    """Add events, or another record of `mark` bytes, and return the last position."""
    storage = log._storage
    batch = Batch(storage)
    for number in numbers:
        batch.write(make_record(batch.end, 100, make_event("people", number, new_event(), 0)))
    if mark:
        batch.mark(mark)
    storage.add(batch)
    return batch.last


def numbers(log, start, count=10, *, forward=True):
    page = log.forward(start, count) if forward else log.backward(start, count)
    return [record.number for record in page.records]


def test_a_prepare_position_behind_the_event_leaves_it_out():
    log = filled()
    assert numbers(log, LogPosition(FIRST, FIRST)) == [0, 1, 2, 3, 4]
    assert numbers(log, LogPosition(FIRST, FIRST + 1)) == [1, 2, 3, 4]


def test_backward_leaves_out_what_ends_behind_the_place():
    log = filled()
    assert numbers(log, LogPosition(FIRST + 200, FIRST + 150), forward=False) == [0]


def test_other_records_are_skipped():
    log = filled(2)
    place = write(log, [], mark=90)
    write(log, [2])
    assert place == FIRST + 200
    assert numbers(log, START) == [0, 1, 2]
    assert numbers(log, LogPosition(place, 0)) == [2]
    assert numbers(log, LogPosition(log.end, log.end), forward=False) == [2, 1, 0]
