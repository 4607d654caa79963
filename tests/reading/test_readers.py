"""Pages: how large, how many, and that nothing of them is lost."""

import gc
from contextlib import nullcontext
from functools import partial
from threading import Thread

import pytest
import trio
import trio.testing

from tests.support.answers import not_handled, page
from tests.support.following import take
from tests.support.lost import lose, open_over, settle
from tests.support.peer import ANONYMOUS, Call, Peer, open_to
from trio_extreme import ConnectionLost, FrameTooLarge, OperationTimedOut, ProtocolError
from trio_extreme.wire.commands import Command

FORWARD = Command.READ_STREAM_EVENTS_FORWARD


class PagingServer(Peer):
    """A peer with one stream of `length` events. It hangs up if a page has a count in `fatal_counts`."""

    def __init__(self, length, size=lambda _: 10, *, fatal_counts=()):
        super().__init__()
        self.length = length
        self.size = size
        self.fatal_counts = fatal_counts
        #: Number and count of each request.
        self.asked = []
        self.handlers[FORWARD] = self.forward

    def forward(self, request):
        start, count = request.message.from_event_number, request.message.max_count
        self.asked.append((start, count))
        if count in self.fatal_counts:
            self.hang_up()
            return
        end = min(start + count, self.length)
        size = max(map(self.size, range(start, end)), default=0)
        answer = page(range(start, end), end, end=end == self.length, last=self.length - 1, size=size)
        self.send(FORWARD + 1, request.correlation, answer)


@pytest.fixture
def peer():
    return PagingServer(100)


async def numbers(reader):
    return [event.number async for event in reader]


# --- pages


@pytest.mark.parametrize("count", [1, 7, 8, 9, 72, 73])
async def test_count_limits_the_events_that_are_requested(count, peer):
    async with open_to(peer) as conn:
        reader = conn.read_stream("s", count=count)
        assert await numbers(reader) == list(range(count))
        assert await numbers(reader) == []
    assert sum(asked for _, asked in peer.asked) == count


async def test_pages_continue_after_single_events():
    peer = PagingServer(20)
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
    peer = PagingServer(20)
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


async def test_an_oversized_event_raises_and_is_not_skipped():
    peer = PagingServer(40, size=lambda number: 10 if number < 8 else 9000)
    async with open_to(peer, ANONYMOUS.replace(max_frame_size=7000)) as conn:
        reader = conn.read_stream("s")
        read = await take(reader, 8)
        with pytest.raises(FrameTooLarge) as info:
            await anext(reader)
        assert read == list(range(8))
        assert info.value.limit == 7000
        assert [count for _, count in peer.asked] == [8, 64, 16, 4, 1]
        with pytest.raises(FrameTooLarge):
            await anext(reader)
        assert peer.asked[-1] == (8, 1)


# --- prefetching


async def test_a_plain_loop_reads_ahead_from_its_second_page_on(peer):
    """A loop that takes only a few events requests no further page."""
    async with open_to(peer) as conn:
        reader = conn.read_stream("s")
        await anext(reader)
        await settle()
        assert peer.asked == [(0, 8)]
        await take(reader, 8)
        await settle()
        assert peer.asked == [(0, 8), (8, 64), (72, 500)]
        assert await numbers(reader) == list(range(9, 100))
    assert len(peer.asked) == 3


@pytest.mark.parametrize("answered", [False, True])
async def test_a_loop_that_is_left_early_leaves_no_request(answered, peer):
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


async def test_an_iterator_that_another_thread_collects_leaves_no_request(peer):
    async with open_to(peer) as conn:
        cycle = [conn.read_stream("s")]
        cycle.append(cycle)
        await take(cycle[0], 7)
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
        async with open_to(PagingServer(100)) as conn:
            reader = conn.read_stream("s")
            await take(reader, 9)
            return reader

    reader = await trio.to_thread.run_sync(trio.run, read)
    del reader


async def test_async_with_prefetches_from_the_first_page_on(peer):
    async with open_to(peer) as conn:
        async with conn.read_stream("s") as reader:
            await anext(reader)
            await settle()
            assert peer.asked == [(0, 8), (8, 64)]
            # The page has arrived, so it needs no room in the limiter.
            assert conn.statistics().in_flight == 0
            assert await numbers(reader) == list(range(1, 100))
            # Nothing is requested past the end.
            await settle()
            assert peer.asked == [(0, 8), (8, 64), (72, 500)]
        assert conn.statistics().in_flight == 0


async def test_leaving_the_block_abandons_the_prefetched_page(peer):
    async with open_to(peer) as conn:
        reader = conn.read_stream("s")
        async with reader:
            await anext(reader)
        assert conn.statistics().in_flight == 0
        # It can be read on, and no event is lost.
        assert await numbers(reader) == list(range(1, 100))
        assert peer.asked == [(0, 8), (8, 64), (8, 64), (72, 500)]


async def test_reading_continues_if_the_limiter_has_no_room_for_a_prefetch(nursery, peer):
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=1)) as conn, conn.read_stream("s") as reader:
        peer.handlers[FORWARD] = partial(answer_and_then_fill_the_limiter, peer, conn, nursery)
        await anext(reader)
        assert await numbers(reader) == list(range(1, 100))


def answer_and_then_fill_the_limiter(peer, conn, nursery, request):
    """Answer a page, and start another call that fills the limiter."""
    peer.forward(request)
    Call(nursery, conn.ping)


async def test_prefetching_leaves_room_in_the_limiter_for_the_loops_own_calls(peer):
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=1)) as conn, conn.read_stream("s") as reader:
        got = []
        async for event in reader:
            got.append(event.number)
            await conn.ping()
    assert got == list(range(100))
    assert trio.current_time() == 0


async def test_a_refused_prefetch_is_retried_with_a_new_deadline_when_it_is_needed(peer):
    async with open_to(peer) as conn, conn.read_stream("s") as reader:
        got = [(await anext(reader)).number]
        del peer.handlers[FORWARD]
        got += await take(reader, 7)
        request = await peer.receive(FORWARD)
        peer.send(Command.NOT_HANDLED, request.correlation, not_handled(0))
        await trio.sleep(2 * ANONYMOUS.operation_timeout)
        peer.handlers[FORWARD] = peer.forward
        assert got + await numbers(reader) == list(range(100))


async def test_the_deadline_of_an_unsent_prefetch_starts_when_it_is_needed(nursery, peer):
    del peer.handlers[FORWARD]
    async with open_to(peer, ANONYMOUS.replace(heartbeat_timeout=60)) as conn, conn.read_stream("s") as reader:
        first = Call(nursery, reader.__anext__)
        request = await peer.receive(FORWARD)
        peer.hold()
        under_way = Call(nursery, conn.ping)
        await settle()
        peer.forward(request)
        await first.value()
        assert await take(reader, 7) == list(range(1, 8))
        began = trio.current_time()
        with pytest.raises(OperationTimedOut):
            await anext(reader)
        assert trio.current_time() - began == pytest.approx(ANONYMOUS.operation_timeout)
        peer.release()
        await under_way.error()


# --- the session is lost


async def test_a_page_that_arrived_is_handed_out_although_its_session_is_lost():
    first, second = PagingServer(100), PagingServer(100)

    def answer_and_hang_up(request):
        first.forward(request)
        first.hang_up()

    first.handlers[FORWARD] = answer_and_hang_up
    async with open_over(first, second) as conn, conn.read_stream("s") as reader:
        assert await numbers(reader) == list(range(100))
    assert second.asked[0][0] == 8


@pytest.mark.parametrize("ahead", [False, True])
async def test_a_page_whose_session_died_is_retried_with_a_quarter_of_the_events(ahead):
    first, second = PagingServer(300, fatal_counts=[64]), PagingServer(300)
    async with open_over(first, second) as conn:
        reader = conn.read_stream("s")
        async with reader if ahead else nullcontext():
            assert await numbers(reader) == list(range(300))
    assert first.asked == [(0, 8), (8, 64)]
    # Once it goes well they grow again.
    assert second.asked == [(8, 16), (24, 128), (152, 500)]


async def test_a_lost_prefetch_is_retried_only_when_it_is_needed():
    first, second = PagingServer(100, fatal_counts=[64]), PagingServer(100)
    async with open_over(first, second) as conn, conn.read_stream("s") as reader:
        assert (await anext(reader)).number == 0
        await settle()
        assert first.closed
        assert second.asked == []
        assert await numbers(reader) == list(range(1, 100))
    assert second.asked == [(8, 16), (24, 128)]


async def test_a_reconnect_between_pages_keeps_the_page_size():
    first, second = PagingServer(100), PagingServer(100)
    async with open_over(first, second) as conn:
        reader = conn.read_stream("s")
        got = await take(reader, 8)
        await lose(first)
        assert got + await numbers(reader) == list(range(100))
    assert second.asked == [(8, 64), (72, 500)]


EVERYTHING = range(1, 5000)


async def test_two_lost_sessions_for_one_event_raise():
    dying = [
        PagingServer(100, fatal_counts=range(9, 5000)),
        *[PagingServer(100, fatal_counts=EVERYTHING) for _ in range(4)],
    ]
    async with open_over(*dying, last := PagingServer(100)) as conn:
        reader = conn.read_stream("s")
        got = await take(reader, 8)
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


async def test_connection_lost_has_the_socket_error_as_its_cause():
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


async def test_garbage_prefetched_in_a_lost_session_does_not_end_the_next_one():
    first, second = PagingServer(100), PagingServer(100)
    async with open_over(first, second) as conn, conn.read_stream("s") as reader:
        first.handlers[FORWARD] = partial(answer_garbage_later, first)
        got = await take(reader, 8)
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


async def test_an_overdue_page_is_retried_in_the_same_session_with_a_quarter_of_the_events(nursery, peer):
    async with open_to(peer) as conn:
        reader = conn.read_stream("s")
        got = await take(reader, 8)
        del peer.handlers[FORWARD]
        reading = Call(nursery, numbers, reader)
        late = await peer.receive(FORWARD)
        peer.handlers[FORWARD] = peer.forward
        assert got + await reading.value() == list(range(100))
        assert trio.current_time() == pytest.approx(ANONYMOUS.attempt_timeout)
        peer.send(FORWARD + 1, late.correlation, page(range(8, 72), 72))
    assert peer.asked == [(0, 8), (8, 16), (24, 128)]


# --- cancelled


async def test_cancelling_during_a_prefetch_loses_no_page():
    peer = PagingServer(20)
    async with open_to(peer) as conn, conn.read_stream("s") as reader:
        requests = reader._requests
        begin = requests.begin

        def cancel_and_begin(*args):
            scope.cancel()
            return begin(*args)

        requests.begin = cancel_and_begin
        got = []
        with trio.CancelScope() as scope:
            while True:
                got.append((await anext(reader)).number)
        requests.begin = begin
        assert scope.cancelled_caught
        assert got + await numbers(reader) == list(range(20))
