"""Reading the whole log from 20.10, which skips events of explicit transactions unless there is a filter."""

import pytest
import trio

from tests.support.answers import log_page
from tests.support.following import open_to_each
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.peer import Peer
from trio_extreme import ANY, CaughtUp, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

READ, FILTERED = Command.READ_ALL_EVENTS_FORWARD, Command.FILTERED_READ_ALL_EVENTS_FORWARD


class SkippingServer(Peer):
    """A log with events at 10, 20 and 30, of which a page without a filter skips the second."""

    def __init__(self):
        super().__init__()
        self.handlers[READ] = lambda request: self.send(
            READ + 1, request.correlation, self.page(request.message, [10, 30])
        )
        self.handlers[FILTERED] = self.filtered
        self.handlers[Command.SUBSCRIBE_TO_STREAM] = self.confirm
        self.handlers[Command.UNSUBSCRIBE_FROM_STREAM] = lambda request: None

    def page(self, asked, events):
        start = asked.commit_position
        found = [event for event in events if event >= start][: asked.max_count]
        return log_page(found, start, found[-1] + 1 if found else max(start, 31))

    def filtered(self, request):
        plain = self.page(request.message, [10, 20, 30])
        answer = schema.FilteredReadAllEventsCompleted.FromString(plain.SerializeToString())
        # Unlike later servers, this one sends fields that are zero.
        answer.is_end_of_stream = not answer.events
        self.send(FILTERED + 1, request.correlation, answer)

    def confirm(self, request):
        self.send(
            Command.SUBSCRIPTION_CONFIRMATION,
            request.correlation,
            schema.SubscriptionConfirmation(last_commit_position=30),
        )


@pytest.mark.parametrize("version", ["5.0", "20.10", "22.10"])
async def test_nothing_is_missed(version):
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
        assert handled.places == [event.position async for event in conn.read_all()]
        async with conn.subscribe_all(page_size=2) as events:
            seen = []
            async for item in events.with_notices():
                if item == CaughtUp():
                    break
                seen.append(item)
        assert [event.number for event in seen if event.stream == "s"] == list(range(18))


async def test_after_a_reconnect_the_next_server_is_asked_again():
    first, second = SkippingServer(), SkippingServer()
    async with open_to_each(first, second) as conn:
        reader = conn.read_all(page_size=1)
        assert (await anext(reader)).position.commit == 10
        first.hang_up()
        assert [event.position.commit async for event in reader] == [20, 30]
        assert second.commands().count(READ) == 1
