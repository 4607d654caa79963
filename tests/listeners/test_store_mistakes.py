"""Two mistakes with a store get an error that names the remedy."""

from contextlib import nullcontext

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from tests.support.checkpoint_texts import without_id
from tests.support.helpers import new_events
from tests.support.listening import listen, running
from trio_extreme import (
    CheckpointError,
    FileCheckpoints,
    InvalidArgument,
    MemoryCheckpoints,
    SqliteCheckpoints,
    blocking,
)
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
from trio_extreme.testing import serve_event_store


@pytest.mark.parametrize("standby", [False, True])
@pytest.mark.parametrize("kind", [MemoryCheckpoints, FileCheckpoints, SqliteCheckpoints])
async def test_a_class_without_parentheses_is_rejected(conn, seen, kind, standby):
    with pytest.raises(InvalidArgument, match=r"checkpoints.* a store, such as"):
        listen(conn, seen, checkpoints=kind, standby=standby)


async def test_a_class_that_needs_no_instance_is_a_store(conn, seen):
    class Store(MemoryCheckpoints):
        hold = staticmethod(lambda name: nullcontext())
        load = (instance := MemoryCheckpoints()).load
        store = instance.store

    async with running(listener := listen(conn, seen, checkpoints=Store)):
        await listener.reached(await conn.append("people", new_events(1)))
    assert without_id(await Store.load("people")) == "0@people"


@pytest.mark.slow
def test_a_patch_beside_a_competing_replica_names_the_remedy(path):
    patched = []
    engine = create_engine(f"sqlite:///{path}")

    def replica(conn):
        store = SqlAlchemyCheckpoints(sessionmaker(engine))
        return blocking.Listener(conn, "people", lambda event, db: None, checkpoints=store, standby=True)

    def patch(event, db):
        patched.append(event.number)

    with serve_event_store() as server, blocking.open_connection(server.settings) as conn:
        with pytest.raises(InvalidArgument, match="a store, such as"):
            blocking.Listener(conn, "people", print, checkpoints=MemoryCheckpoints)
        with blocking.run_listeners(first := replica(conn)):
            first.reached(conn.append("people", new_events(1)))
            first.pause()
            with blocking.run_listeners(second := replica(conn)):
                second.reached(conn.append("people", new_events(1)))
                with pytest.raises(CheckpointError, match="pass atomic=True"):
                    first.patch(patch)
                assert (first.patch(patch, atomic=True), patched) == (1, [0, 1])
    engine.dispose()
