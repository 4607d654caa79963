"""The read model. Changes through `db` are committed with the checkpoint, so each event is applied exactly once."""

from trio_extreme import ALL, DeadLetter, PostgresCheckpoints, ReadModelVersion, TypedEvent, aio

from .events import ORDERS, OrderPlaced, types
from .settings import database_url

VERSION = ReadModelVersion("reports", "20270104_0930")
handlers = aio.Handlers(types)

SETUP = "CREATE TABLE IF NOT EXISTS sales (item TEXT PRIMARY KEY, many INTEGER)"
store = PostgresCheckpoints(database_url, version=VERSION, setup=SETUP)


@handlers.on(OrderPlaced)
async def count(event: TypedEvent[OrderPlaced], db: aio.PostgresTransaction) -> None:
    item = event.body.item
    db.defer(t"INSERT INTO sales VALUES ({item}, 1) ON CONFLICT (item) DO UPDATE SET many = sales.many + 1")


def make_listener(conn: aio.Connection) -> aio.Listener:
    return aio.Listener(
        conn,
        ALL,
        handlers,
        filter=ORDERS,
        checkpoints=store,
        name="reports",  # permanent, because a renamed listener starts again
        batch=500,
        standby=True,  # one replica is active, and the others wait
        on_error=DeadLetter(),  # retry a failed event later, and continue with other streams
    )
