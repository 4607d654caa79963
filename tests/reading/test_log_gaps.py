"""Reading the whole log from 20.10, which skips events of explicit transactions unless there is a filter."""

import pytest
import trio

from tests.support.following import open_to_each
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.log_server import READ, LogServer
from trio_extreme import ANY, CaughtUp, open_connection
from trio_extreme.embedded import open_node


class SkippingServer(LogServer):
    """A log with events at 0, 10 and 20, of which a page without a filter skips the second."""

    def _read(self, request):
        self._page(request, lambda event: event.commit_position != 10)


@pytest.mark.parametrize("version", ["5.0", "20.10", "22.10"])
async def test_no_event_of_a_transaction_is_skipped(version):
    """After each start of the server there is a mark, which 20.10 counts as an event of the page."""
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        for _ in range(3):
            async with conn.transaction("s", expected=ANY) as transaction:
                await transaction.write(new_events(6))
            await conn.append("other", new_events(6))
            node.faults.restart()
        reader = conn.read_all(page_size=2)
        assert [event.number async for event in reader if event.stream == "s"] == list(range(18))
        async with conn.read_all(page_size=2) as reader:
            assert [event.number async for event in reader if event.stream == "s"] == list(range(18))
        reader = conn.read_all(page_size=2, backwards=True)
        assert [event.number async for event in reader if event.stream == "s"] == list(range(17, -1, -1))
        handled = Seen()
        async with running(listen(conn, handled, "$all", page_size=2)):
            await trio.sleep(5)
        assert handled.checkpoints == [event.position async for event in conn.read_all()]
        async with conn.subscribe_all(page_size=2) as events:
            seen = []
            async for item in events.with_notices():
                if item == CaughtUp():
                    break
                seen.append(item)
        assert [event.number for event in seen if event.stream == "s"] == list(range(18))


async def test_after_a_reconnect_the_next_server_is_asked_again():
    first, second = SkippingServer("abc"), SkippingServer("abc")
    async with open_to_each(first, second) as conn:
        reader = conn.read_all(page_size=1)
        assert (await anext(reader)).position.commit == 0
        first.hang_up()
        assert [event.position.commit async for event in reader] == [10, 20]
        assert second.commands().count(READ) == 1
