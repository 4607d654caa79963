"""The page lists the dead letters of listeners."""

import trio

from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.page_views import view
from trio_extreme import DeadLetter, SqliteCheckpoints, open_admin, open_connection
from trio_extreme.browsing import make_page
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.embedded import open_node


async def test_only_a_dead_letter_that_has_failed_itself_is_listed(tmp_path, autojump_clock):
    seen = Seen()
    seen.errors[1] = [KeyError()] * 100
    store = SqliteCheckpoints(tmp_path / "shop.db", run_sync=run_inline)
    async with (
        open_node(port=None) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        open_admin(node.settings, connect=node.connect) as admin,
    ):
        await conn.append("people", new_events(3))
        async with running(listen(conn, seen, name="sales", checkpoints=store, on_error=DeadLetter())):
            await trio.sleep(1)
        shown = await view(make_page(conn, admin, store), "listeners")
    failed = {"listener": "sales", "stream": "people", "number": "1", "error": "KeyError", "is_gone": False}
    assert (shown["failed"], shown["more"], shown["partitions"][0]["dead_letters"]) == ([failed], 0, 2)
