"""Moments that are measured in turns of the scheduler, because no time passes while a node in memory works."""

from contextlib import asynccontextmanager

import trio

from trio_extreme.net.nursery import open_plain_nursery


async def pass_turns(count):
    for _ in range(count):
        await trio.lowlevel.checkpoint()


@asynccontextmanager
async def move_on_after_turns(count):
    async def cancel():
        await pass_turns(count)
        nursery.cancel_scope.cancel()

    async with open_plain_nursery() as nursery:
        nursery.start_soon(cancel)
        yield
        nursery.cancel_scope.cancel()
