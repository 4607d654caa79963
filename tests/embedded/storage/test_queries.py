"""No statement scans a table, so requests do not get slower as the file grows."""

import re

from tests.embedded.raw_client import new_event, new_events
from tests.embedded.storage.persisting import flush, open_file
from trio_extreme.embedded.requests.scavenge_pass import Scavenge
from trio_extreme.embedded.storage.records import LogPosition
from trio_extreme.model.values import ANY

# A search without a condition in parentheses, or with only a highest rowid, is a scan too.
SCAN = re.compile(r"SCAN (events|streams|marks)|SEARCH (events|marks)([^(]*|.*\(rowid<\?\))$")


def use_everything(store):
    """Call each method of a storage that runs SQL."""
    storage = store.storage
    store.append("people", ANY, new_events(3))
    transaction = store.begin("people", ANY)
    store.write(transaction, "people", new_events(2))
    flush(storage)
    storage.crash()
    store.commit(transaction, store.begun(transaction))
    store.append("$$people", ANY, [new_event("$metadata", b'{"$maxCount":1}')])
    assert Scavenge(store).step()
    assert storage.is_removing
    assert storage.last_number("people") == 4
    assert storage.last_event("people").number == 4
    assert len(storage.events("people", 0, 4)) > 0
    assert set(storage.streams("")) == {"people", "$$people"}
    assert storage.begins(168)
    end = LogPosition(storage.end, storage.end)
    assert storage.forward(LogPosition(0, 0), 10)[::-1] == storage.backward(end, 10)


def test_no_statement_scans_a_table(path):
    statements = set()
    with open_file(path) as store:
        for db in (store.storage._reader, store.storage._writer._db):
            db.set_trace_callback(statements.add)
        use_everything(store)
    queries = [text for text in statements if text.split()[0] in ("SELECT", "INSERT", "UPDATE", "DELETE")]
    assert len(queries) > 15
    with open_file(path) as store:
        for query in queries:
            for *_, step in store.storage._read(f"EXPLAIN QUERY PLAN {query}"):
                assert not SCAN.match(step), query
