"""The limit on requests in flight."""

import trio
from hypothesis import given, settings, strategies as st

from tests.support.lost import settle
from tests.support.sized_requests import Sized, SizingCodec
from trio_extreme.engine.codec import ANONYMOUS
from trio_extreme.engine.limiter import RequestLimiter
from trio_extreme.engine.pending import PendingRequest, State
from trio_extreme.errors import ConnectionLost
from trio_extreme.wire.commands import Command


@settings(max_examples=50)
@given(sizes=st.lists(st.integers(22, 1500), max_size=12), choose=st.randoms(use_true_random=False))
async def test_limits_hold_and_every_request_gets_its_turn(sizes, choose):
    """Requests are sent, answered, cancelled or failed in any order. In the end all counts are zero."""
    limiter = RequestLimiter(max_in_flight=3, max_queued_bytes=1000)
    requests = [PendingRequest(Sized(size), ANONYMOUS, 30, limiter, SizingCodec()) for size in sizes]
    scopes = {request: trio.CancelScope() for request in requests}

    async def enter(request):
        with scopes[request]:
            try:
                if not limiter.acquire_nowait(request):
                    await limiter.acquire(request)
                await request.event.wait()
            except ConnectionLost:
                pass
            finally:
                request.abandon()

    async with trio.open_nursery() as nursery:
        for request in requests:
            nursery.start_soon(enter, request)
            await settle()
        while left := [request for request in requests if request.state is not State.DONE]:
            assert limiter.in_flight == len(left) - len(limiter.waiting) <= 3
            # No request waits while the limiter is empty.
            assert limiter.in_flight or not limiter.waiting
            request = choose.choice(left)
            what = choose.choice(["send", "fail", "cancel"])
            if what == "fail":
                request.fail(ConnectionLost("gone"))
            elif what == "cancel":
                scopes[request].cancel()
            elif request.state is State.WAITING:
                request.queue(1, bytes(16))
                request.send(0, 30)
            elif request.state is State.SENT:
                request.deliver((Command.PONG, b""))
            await settle()
    assert (limiter.in_flight, limiter.queued_bytes, len(limiter.waiting)) == (0, 0, 0)
