"""Pages: how large, how many, and that nothing of them is lost."""

import gc
from functools import partial
from threading import Thread

import pytest
import trio
import trio.testing

from tests.support.answers import not_handled, page
from tests.support.lost import lose, open_over, settle
from tests.support.peer import ANONYMOUS, Call, Peer, open_to
from trio_extreme import (
    ConnectionLost,
    FrameTooLarge,
    OperationTimedOut,
    ProtocolError,
)
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

FORWARD = Command.READ_STREAM_EVENTS_FORWARD
BACKWARD = Command.READ_STREAM_EVENTS_BACKWARD


class Library(Peer):
    """A peer with one stream of `length` events. It hangs up if a page has a count in `dies_of`."""

    def __init__(self, length, size=lambda _: 10, *, dies_of=()):
        super().__init__()
        self.length = length
        self.size = size
        self.dies_of = dies_of
        #: Number and count of each request.
        self.asked = []
        self.handlers[FORWARD] = self.forward
        self.handlers[BACKWARD] = self.backward

    def forward(self, request):
        start, count = self.note(request)
        numbers = range(start, min(start + count, self.length))
        self.give(request, numbers, min(start + count, self.length), start + count >= self.length)

    def backward(self, request):
        start, count = self.note(request)
        start = self.length - 1 if start == -1 else start
        numbers = range(start, max(start - count, -1), -1)
        self.give(request, numbers, start - count, start - count < 0)

    def note(self, request):
        message = request.message
        self.asked.append((message.from_event_number, message.max_count))
        return self.asked[-1]

    def give(self, request, numbers, following, end):
        if self.asked[-1][1] in self.dies_of:
            self.hang_up()
            return
        numbers = list(numbers)
        size = max(map(self.size, numbers), default=0)
        answer = page(numbers, following, end=end, last=self.length - 1, size=size)
        self.send(request.command + 1, request.correlation, answer)


async def numbers(reader):
    return [event.number async for event in reader]


# --- pages


@pytest.mark.parametrize("count", [1, 7, 8, 9, 72, 73])
async def test_so_many_in_all(count):
    peer = Library(100)
    async with open_to(peer) as conn:
        reader = conn.read_stream("s", count=count)
        assert await numbers(reader) == list(range(count))
        assert await numbers(reader) == []
    # No extra event is requested.
    assert sum(asked for _, asked in peer.asked) == count


async def test_pages_in_lists():
    peer = Library(20)
    async with open_to(peer) as conn:
        reader = conn.read_stream("s")
        assert (await anext(reader)).number == 0
        pages = [[event.number for event in events] async for events in reader.pages()]
    assert pages == [list(range(1, 8)), list(range(8, 20))]


async def test_an_empty_page_is_not_the_end():
    """Truncating and scavenging leave pages without events."""
    peer = Peer()
    answers = iter([page([], 50), page([], 90), page([90], 91, end=True)])
    peer.handlers[FORWARD] = lambda request: peer.send(FORWARD + 1, request.correlation, next(answers))
    async with open_to(peer) as conn:
        assert [list(map(len, [events])) async for events in conn.read_stream("s").pages()] == [[1]]


# --- the last number


async def test_the_last_number_is_of_the_last_page():
    peer = Library(20)
    async with open_to(peer) as conn:
        reader = conn.read_stream("s")
        with pytest.raises(RuntimeError, match="first page"):
            _ = reader.last_number
        await anext(reader)
        assert reader.last_number == 19
        peer.length = 30
        await numbers(reader)
        assert reader.last_number == 29


# --- pages too large to take


async def test_one_event_too_large():
    peer = Library(40, size=lambda number: 10 if number < 8 else 9000)
    async with open_to(peer, ANONYMOUS.replace(max_frame_size=7000)) as conn:
        reader = conn.read_stream("s")
        read = [(await anext(reader)).number for _ in range(8)]
        with pytest.raises(FrameTooLarge) as info:
            await anext(reader)
        assert read == list(range(8))
        assert info.value.limit == 7000
        assert [count for _, count in peer.asked] == [8, 64, 16, 4, 1]
        # No event is passed over: it is there when the limit is not.
        with pytest.raises(FrameTooLarge):
            await anext(reader)
        assert peer.asked[-1] == (8, 1)


# --- ahead


async def test_a_plain_loop_reads_ahead_from_its_second_page_on():
    """A loop that takes only a few events requests no further page."""
    peer = Library(100)
    async with open_to(peer) as conn:
        reader = conn.read_stream("s")
        await anext(reader)
        await trio.testing.wait_all_tasks_blocked()
        assert peer.asked == [(0, 8)]
        for _ in range(8):
            await anext(reader)
        await trio.testing.wait_all_tasks_blocked()
        assert peer.asked == [(0, 8), (8, 64), (72, 500)]
        assert await numbers(reader) == list(range(9, 100))
    assert len(peer.asked) == 3


@pytest.mark.parametrize("answered", [False, True])
async def test_a_loop_that_is_left_early_leaves_no_request(answered):
    peer = Library(100)
    async with open_to(peer) as conn:
        async for event in conn.read_stream("s"):
            if event.number == 7 and not answered:
                peer.handlers[FORWARD] = partial(answer_once, peer)
            if event.number == 10:
                break
        assert peer.asked[:2] == [(0, 8), (8, 64)]
        await settle()
        assert not conn._engine.requests._requests
        assert conn.statistics().in_flight == 0


def answer_once(peer, request):
    peer.forward(request)
    del peer.handlers[FORWARD]


async def test_an_iterator_that_another_thread_collects_leaves_no_request():
    peer = Library(100)
    async with open_to(peer) as conn:
        cycle = [conn.read_stream("s")]
        cycle.append(cycle)
        for _ in range(7):
            await anext(cycle[0])
        peer.handlers[FORWARD] = partial(answer_once, peer)
        await anext(cycle[0])
        await anext(cycle[0])
        assert conn.statistics().in_flight == 1
        del cycle
        collector = Thread(target=gc.collect)
        collector.start()
        collector.join()
        await settle()
        assert conn.statistics().in_flight == 0


async def test_an_iterator_can_outlive_trio():
    """Its page is dropped with the connection."""

    async def read():
        async with open_to(Library(100)) as conn:
            reader = conn.read_stream("s")
            for _ in range(9):
                await anext(reader)
            return reader

    reader = await trio.to_thread.run_sync(trio.run, read)
    del reader


async def test_under_async_with_the_next_page_is_under_way():
    peer = Library(100)
    async with open_to(peer) as conn:
        async with conn.read_stream("s") as reader:
            await anext(reader)
            await trio.testing.wait_all_tasks_blocked()
            assert peer.asked == [(0, 8), (8, 64)]
            # The page has arrived, so it needs no room in the limiter.
            assert conn.statistics().in_flight == 0
            assert await numbers(reader) == list(range(1, 100))
            # Nothing is requested past the end.
            await trio.testing.wait_all_tasks_blocked()
            assert peer.asked == [(0, 8), (8, 64), (72, 500)]
        assert conn.statistics().in_flight == 0


async def test_what_is_ahead_is_abandoned_when_the_block_is_left():
    peer = Library(100)
    async with open_to(peer) as conn:
        reader = conn.read_stream("s")
        async with reader:
            await anext(reader)
        assert conn.statistics().in_flight == 0
        # It can be read on, and no event is lost.
        assert await numbers(reader) == list(range(1, 100))
        assert peer.asked == [(0, 8), (8, 64), (8, 64), (72, 500)]


async def test_if_the_limiter_is_full_nothing_is_ahead(nursery):
    peer = Library(100)
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=1)) as conn, conn.read_stream("s") as reader:
        peer.handlers[FORWARD] = partial(answer_and_then_fill_the_limiter, peer, conn, nursery)
        await anext(reader)
        assert await numbers(reader) == list(range(1, 100))


def answer_and_then_fill_the_limiter(peer, conn, nursery, request):
    """Answer a page, and start another call that fills the limiter."""
    peer.forward(request)
    Call(nursery, conn.ping)


async def test_who_reads_ahead_keeps_nobody_from_the_limiter():
    """The body of the loop needs room in the limiter for its own calls."""
    peer = Library(100)
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=1)) as conn, conn.read_stream("s") as reader:
        got = []
        async for event in reader:
            got.append(event.number)
            await conn.ping()
    assert got == list(range(100))
    assert trio.current_time() == 0


async def test_a_page_ahead_is_fetched_late(nursery):
    """Its deadline starts when the page is needed, and an earlier refusal is retried then."""
    peer = Library(100)
    async with open_to(peer) as conn, conn.read_stream("s") as reader:
        got = [(await anext(reader)).number]
        del peer.handlers[FORWARD]
        got += [(await anext(reader)).number for _ in range(7)]
        request = await peer.receive(FORWARD)
        peer.send(Command.NOT_HANDLED, request.correlation, not_handled(0))
        await trio.sleep(2 * ANONYMOUS.operation_timeout)
        peer.handlers[FORWARD] = peer.forward
        assert got + await numbers(reader) == list(range(100))


async def test_a_page_ahead_that_cannot_be_sent(nursery):
    """Its deadline starts when the page is needed, even if it is still queued."""
    peer = Library(100)
    del peer.handlers[FORWARD]
    async with open_to(peer, ANONYMOUS.replace(heartbeat_timeout=60)) as conn, conn.read_stream("s") as reader:
        first = Call(nursery, reader.__anext__)
        request = await peer.receive(FORWARD)
        peer.hold()
        under_way = Call(nursery, conn.ping)
        await trio.testing.wait_all_tasks_blocked()
        peer.forward(request)
        await first.value()
        assert [(await anext(reader)).number for _ in range(7)] == list(range(1, 8))
        began = trio.current_time()
        with pytest.raises(OperationTimedOut):
            await anext(reader)
        assert trio.current_time() - began == pytest.approx(ANONYMOUS.operation_timeout)
        peer.release()
        await under_way.error()


# --- the session is lost


async def test_a_page_that_arrived_is_handed_out_although_its_session_is_lost():
    first, second = Library(100), Library(100)

    def answer_and_hang_up(request):
        first.forward(request)
        first.hang_up()

    first.handlers[FORWARD] = answer_and_hang_up
    async with open_over(first, second) as conn, conn.read_stream("s") as reader:
        assert await numbers(reader) == list(range(100))
    assert second.asked[0][0] == 8


@pytest.mark.parametrize("ahead", [False, True])
async def test_a_page_whose_session_died_is_asked_for_with_a_quarter(ahead):
    first, second = Library(300, dies_of=[64]), Library(300)
    async with open_over(first, second) as conn:
        reader = conn.read_stream("s")
        if ahead:
            async with reader:
                assert await numbers(reader) == list(range(300))
        else:
            assert await numbers(reader) == list(range(300))
    assert first.asked == [(0, 8), (8, 64)]
    # Once it goes well they grow again.
    assert second.asked == [(8, 16), (24, 128), (152, 500)]


async def test_a_page_ahead_whose_session_died_while_nobody_looked():
    first, second = Library(100, dies_of=[64]), Library(100)
    async with open_over(first, second) as conn, conn.read_stream("s") as reader:
        assert (await anext(reader)).number == 0
        await settle()
        assert first.closed
        # The retry waits until the page is needed.
        assert second.asked == []
        assert await numbers(reader) == list(range(1, 100))
    assert second.asked == [(8, 16), (24, 128)]


async def test_a_page_that_was_never_sent_is_asked_for_as_it_is():
    first, second = Library(100), Library(100)
    async with open_over(first, second) as conn:
        reader = conn.read_stream("s")
        got = [(await anext(reader)).number for _ in range(8)]
        await lose(first)
        assert got + await numbers(reader) == list(range(100))
    assert second.asked == [(8, 64), (72, 500)]


EVERYTHING = range(1, 5000)


async def test_of_one_event_two_sessions_may_die_and_no_third():
    dying = [Library(100, dies_of=range(9, 5000)), *[Library(100, dies_of=EVERYTHING) for _ in range(4)]]
    async with open_over(*dying, last := Library(100)) as conn:
        reader = conn.read_stream("s")
        got = [(await anext(reader)).number for _ in range(8)]
        with pytest.raises(
            ConnectionLost, match=r"the server closed it.*more than 10 MiB, read it on a connection"
        ) as info:
            await anext(reader)
        # Users do not see the internal exception.
        assert type(info.value) is ConnectionLost
        assert info.value.__suppress_context__
        assert [peer.asked[-1] for peer in dying] == [(8, 64), (8, 16), (8, 4), (8, 1), (8, 1)]
        assert last.asked == []
        # Reading on after the error misses no event.
        assert got + await numbers(reader) == list(range(100))
    assert last.asked[0] == (8, 1)


async def test_what_the_system_said_of_the_loss_is_its_cause():
    peers = [Peer(), Peer()]
    async with open_over(*peers, Peer()) as conn, trio.open_nursery() as nursery:
        reading = Call(nursery, numbers, conn.read_stream("s", page_size=1))
        for peer in peers:
            await peer.receive(FORWARD)
            broken = ConnectionResetError("reset by the peer")
            peer.break_reading(broken)
        error = await reading.error()
        assert type(error) is ConnectionLost
        assert error.__cause__ is broken


async def test_garbage_of_a_session_that_has_ended_ends_no_other():
    """The page was fetched ahead, and is looked at in the next session."""
    first, second = Library(100), Library(100)
    async with open_over(first, second) as conn, conn.read_stream("s") as reader:
        first.handlers[FORWARD] = partial(answer_garbage_later, first)
        got = [(await anext(reader)).number for _ in range(8)]
        assert got == list(range(8))
        await settle()
        await lose(first)
        with pytest.raises(ProtocolError):
            await anext(reader)
        await settle()
        assert not second.closed
        await conn.ping()
        assert conn.statistics().reconnects == 1


def answer_garbage_later(peer, request):
    """Answer the first page properly, and later ones with garbage."""
    if peer.asked:
        peer.send(FORWARD + 1, request.correlation, b"\xff\xff")
    else:
        peer.forward(request)


# --- a page is overdue


async def test_an_overdue_page_is_asked_for_with_a_quarter():
    """On the session that lives: the server answers, but not this."""
    peer = Library(100)
    async with open_to(peer) as conn:
        reader = conn.read_stream("s")
        got = [(await anext(reader)).number for _ in range(8)]
        del peer.handlers[FORWARD]
        rest = await numbers_late(peer, reader)
        assert got + rest == list(range(100))
    assert peer.asked == [(0, 8), (8, 16), (24, 128)]


async def numbers_late(peer, reader):
    """The peer answers the second time it is asked, and the first answer comes too late."""
    async with trio.open_nursery() as nursery:
        reading = Call(nursery, numbers, reader)
        late = await peer.receive(FORWARD)
        peer.handlers[FORWARD] = peer.forward
        began = trio.current_time()
        got = await reading.value()
        assert trio.current_time() - began == pytest.approx(ANONYMOUS.attempt_timeout)
        peer.send(FORWARD + 1, late.correlation, page(range(8, 72), 72))
    return got


# --- cancelled


async def test_cancelled_when_a_page_is_there_and_the_next_is_asked_for():
    peer = Library(20)
    async with open_to(peer) as conn, conn.read_stream("s") as reader:
        calls = reader._requests
        begin = calls.begin

        def cancel_and_begin(*args):
            scope.cancel()
            return begin(*args)

        calls.begin = cancel_and_begin
        got = []
        with trio.CancelScope() as scope:
            while True:
                got.append((await anext(reader)).number)
        calls.begin = begin
        assert scope.cancelled_caught
        assert got + await numbers(reader) == list(range(20))
