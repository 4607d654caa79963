"""Looking into an embedded node with the browser, while a test waits."""

import trio

from trio_extreme.admin.admin import open_admin
from trio_extreme.browsing import make_page, serve_page
from trio_extreme.client.connection import open_connection
from trio_extreme.embedded import Node
from trio_extreme.errors import InvalidArgument
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.testing.opening import clock_is_mock


async def browse(node: Node) -> None:
    """Print the address of a page with the node's contents, and wait until cancelled, by Ctrl-C for example.

    pytest shows the address with `-s`. Raises `InvalidArgument` under a mock clock, which would not wait for you.
    """
    if clock_is_mock():
        await trio.lowlevel.checkpoint()
        msg = "browse: a mock clock does not wait for a browser; leave `autojump_clock` out of this test while you look"
        raise InvalidArgument(msg)
    async with (
        open_connection(node.settings, connect=node.connect) as connection,
        open_admin(node.settings, connect=node.connect) as admin,
        open_plain_nursery() as nursery,
    ):
        address = await nursery.start(serve_page, make_page(connection, admin))
        print(f"\nsee what is in the node: {address}", flush=True)  # noqa: T201 - this is what it is for
