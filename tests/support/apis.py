"""Lets one test run on Trio, under asyncio and in blocking code, with the methods of `tests.support.bridge_apis`."""

import pytest
import trio

import trio_extreme
from tests.support.bridge_apis import AIO, BLOCKING, PATIENCE, Aio


class OnTrio(Aio):
    """The Trio API, for tests that start no task of their own."""

    module = trio_extreme
    sleep = staticmethod(trio.sleep)

    def run(self, coroutine):
        async def watched():
            with trio.fail_after(PATIENCE):
                await coroutine

        trio.run(watched)


TRIO = OnTrio()

each_api = pytest.mark.parametrize("face", [TRIO, AIO, BLOCKING], ids=["trio", "aio", "blocking"])


async def handle_until(face, listener, written):
    """Run a listener until it has handled what was written."""
    async with face.block(face.module.run_listeners(listener)):
        await face.do(listener.reached(written))
