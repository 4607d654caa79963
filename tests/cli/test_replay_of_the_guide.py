"""Parks and replays events with the names and the command of the guide to listeners."""

import re

from tests.support.helpers import new_events
from tests.support.pages import read_page
from tests.support.read_models import SETUP, SqliteModel, blocks_of
from trio_extreme import ALL, Filter, MemoryCheckpoints, Park, SqliteCheckpoints, blocking


def test_the_replayed_events_reach_the_fixed_handler_and_no_read_model(admin, server, tmp_path):
    def broken(event):
        raise ConnectionError

    def count(event, db):
        db.defer("INSERT INTO seen VALUES (?)", [event.number])

    def run_two_replicas(stream, handle, **options):
        first, second = (blocking.Listener(conn, stream, handle, standby=True, **options) for _ in range(2))
        with blocking.run_listeners(first) as running, blocking.run_listeners(second):
            running.settle()

    (parked,) = re.findall(r'Park\("(.+?)"\)', read_page("listeners"))
    (command,) = [block.split()[1:] for block in blocks_of("parked-events", "sh")]
    model = SqliteModel(tmp_path / "people.db")
    store = SqliteCheckpoints(model.path, setup=SETUP)
    options = {"checkpoints": store, "filter": Filter.by_stream("people-"), "resolve_links": True}
    mailed = []
    with blocking.open_connection(server.admin_url) as conn:
        conn.append("people-1", new_events(10))
        run_two_replicas(ALL, count, **options)
        run_two_replicas("people-1", broken, checkpoints=MemoryCheckpoints(), on_error=Park(parked))
        admin(*command)
        run_two_replicas(command[-1], lambda event: mailed.append(event.number), checkpoints=MemoryCheckpoints())
        run_two_replicas(ALL, count, **options)
    assert mailed == [0, *range(2, 10)]
    assert model.rows() == list(range(10))
