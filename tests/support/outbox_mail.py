"""Orders, and a mail service that an outbox calls for each."""

import trio

from trio_extreme import Handlers, NewEvent, run_listeners


class Mail:
    """A handler that keeps the data of its events, and hangs or fails for some."""

    def __init__(self, *, hangs=(), fails=(), seconds=0):
        self.sent = []
        self.hangs, self.fails, self.seconds = hangs, fails, seconds

    async def __call__(self, event):
        if event.json() in self.fails:
            raise OSError
        await trio.sleep(float("inf") if event.json() in self.hangs else self.seconds)
        self.sent.append(event.json())

    def of(self, *types):
        handlers = Handlers()
        handlers.on(*types)(self)
        return handlers


async def order(conn, number, stream="order-1", type="Placed"):
    return await conn.append(stream, NewEvent.json(type, number))


async def settle(*outboxes):
    async with run_listeners(*outboxes) as running:
        await running.settle()
