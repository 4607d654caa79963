"""The tests that are listed for the bridge exist, and really go through it."""

import threading

from tests.bridge.selection import LEFT_OUT, LISTED
from tests.support.helpers import new_events
from tests.support.listening import listen
from tests.support.named_tests import TESTS, exists
from trio_extreme import STOP


def test_each_entry_names_something():
    entries = {*(start for starts in LISTED["runs"].values() for start in starts), *set.union(*LEFT_OUT.values())}
    assert [entry for entry in entries if not (exists(entry) if "::" in entry else (TESTS / entry).exists())] == []


async def test_the_adapter_goes_through_the_face(conn, through):
    threads = []

    async def stop():
        return STOP

    await conn.append("people", new_events(1))
    await listen(conn, lambda _: threads.append(threading.current_thread()) or stop()).run()
    assert (threads == [threading.main_thread()]) == (through is None)
    assert through is None or type(conn._target).__module__ == f"trio_extreme.{through}"
