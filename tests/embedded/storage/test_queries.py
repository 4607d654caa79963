"""No statement scans a table, so requests do not get slower as the file grows."""

import re
from contextlib import closing

from tests.embedded.scavenging import scavenge
from tests.embedded.talk import new_event, new_events
from trio_extreme.embedded.storage.records import LogPosition
from trio_extreme.embedded.storage.sqlite_storage import SqliteStorage
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import find_version
from trio_extreme.model.values import ANY

VERSION = find_version("4.1.1")


def use_everything(store):
    """Call each method of a storage that runs SQL."""
    storage = store.storage
    store.append("people", ANY, new_events(3))
    transaction = store.begin("people", ANY)
    store.write(transaction, "people", new_events(2))
    storage.commit(group := storage.take())
    storage.settle(group)
    storage.crash()
    store.commit(transaction, store.begun(transaction))
    store.append("$$people", ANY, [new_event("$metadata", b'{"$maxCount":1}')])
    assert scavenge(store) > 0
    assert storage.last_number("people") == 4
    assert storage.last_event("people").number == 4
    assert len(storage.events("people", 0, 4)) > 0
    assert set(storage.streams("")) == {"people", "$$people"}
    assert storage.begins(168)
    end = LogPosition(storage.end, storage.end)
    assert storage.forward(LogPosition(0, 0), 10)[::-1] == storage.backward(end, 10)


def test_no_statement_scans_a_table(tmp_path):
    statements = set()
    with closing(SqliteStorage(tmp_path / "node.db", VERSION)) as storage:
        for db in (storage._reader, storage._writer._db):
            db.set_trace_callback(statements.add)
        use_everything(Store(VERSION, storage=storage))
    plans = {}
    with closing(SqliteStorage(tmp_path / "node.db", VERSION)) as storage:
        for statement in statements:
            if statement.split()[0] in ("SELECT", "INSERT", "UPDATE", "DELETE"):
                plans[statement] = [row[3] for row in storage._reader.execute(f"EXPLAIN QUERY PLAN {statement}")]
    assert len(plans) > 15
    scans = {
        statement: step
        for statement, steps in plans.items()
        for step in steps
        # A search without a condition in parentheses, or with only a highest rowid, is a scan too.
        if re.match(r"SCAN (events|streams|marks)|SEARCH (events|marks)([^(]*|.*\(rowid<\?\))$", step)
    }
    assert scans == {}
