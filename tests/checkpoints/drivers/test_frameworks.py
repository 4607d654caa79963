"""One fast test of the store for each framework, for tests/quick.txt. The others are slow or need a database server."""

import pytest

from tests.support.bridge_apis import BLOCKING
from tests.support.checkpoint_texts import without_id
from tests.support.drivers import Alchemy, Django, inserting, replicas
from tests.support.helpers import new_events
from tests.support.read_models import SETUP, SqliteModel
from trio_extreme import Skip, blocking


@pytest.mark.parametrize("driver", [Alchemy(BLOCKING, "pysqlite"), Django()], ids=["sqlalchemy", "django"])
def test_rows_are_committed_with_the_checkpoint_unless_the_handler_fails(driver, path, event_store_server):
    async def handle(event, db):
        await inserting(driver)(event, db)
        if event.number == 1:
            raise ValueError

    model = SqliteModel(path)
    model.query(SETUP)
    with blocking.open_connection(event_store_server.settings) as conn:
        conn.append("people", new_events(3))
    with replicas(driver, event_store_server.settings, f"sqlite:///{path}") as start:
        start(handle, on_error=Skip()).until(lambda: 2 in model.rows())
    assert model.rows() == [0, 2]
    assert without_id(model.query("SELECT * FROM trio_extreme_checkpoints")) == [("people", "2@people")]
