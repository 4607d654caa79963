"""The page on a local port of its own."""

from functools import partial
from hmac import compare_digest
from os import urandom

import trio

from trio_extreme.browsing.page import PATH
from trio_extreme.net.http import Handler, Request, Response, serve


async def serve_page(
    page: Handler, port: int = 0, *, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve a page at 127.0.0.1 until cancelled. `nursery.start` returns the address.

    The address has a token, since every program and user of this machine can reach the port. Raises `OSError` if the
    port is taken.
    """
    token = urandom(24).hex()

    async def answer(request: Request) -> Response:
        given, slash, path = request.target.removeprefix("/").partition("/")
        if not compare_digest(given.encode(), token.encode()):
            return Response(403, (("content-type", "text/plain"),), b"Open the address that was printed.\n")
        return await page(Request(request.method, slash + path, request.headers))

    listeners = await trio.open_tcp_listeners(port, host="127.0.0.1")
    task_status.started(f"http://127.0.0.1:{listeners[0].socket.getsockname()[1]}/{token}{PATH}index.html")
    await trio.serve_listeners(partial(serve, handler=answer), listeners)
