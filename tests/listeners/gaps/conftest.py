import pytest

from tests.listeners.gaps.shop import Shop
from tests.support.read_models import SETUP, PostgresModel, SqliteModel
from trio_extreme import SqliteCheckpoints, open_connection
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.embedded import open_node


class InlineModel(SqliteModel):
    """Its stores use no thread, so that the clock can jump."""

    def store(self):
        return SqliteCheckpoints(self.path, setup=SETUP, run_sync=run_inline)


@pytest.fixture
def shop(autojump_clock, conn, path):
    return Shop(conn, InlineModel(path))


@pytest.fixture
async def divided(dsn):
    """A shop with partitions, which runs in real time."""
    async with (
        open_node(port=None, version="26.1") as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        yield Shop(conn, PostgresModel(dsn), partitions=4)
