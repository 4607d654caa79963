"""The page as a handler of HTTP requests: its files, its views, and who may see them.

Anything on this machine, another site in the same browser included, can send a request to a local port. So every answer
needs a `Host` that only a local address has, which stops names that lead here (DNS rebinding), and no other `Origin`.
The headers of each answer forbid other sites to embed it, and the page to load anything else.
"""

import json
from collections.abc import Awaitable, Callable
from importlib.resources import files
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import trio

from trio_extreme.admin.admin import Admin, fail_without_leader
from trio_extreme.browsing.views import Views
from trio_extreme.checkpoints.sql.store import SqlCheckpoints
from trio_extreme.client.connection import Connection
from trio_extreme.errors import AccessDenied, InvalidArgument, TrioExtremeError
from trio_extreme.net.http import Handler, Request, Response

PATH = "/web/"
"""The path of the page on every server."""

_TIMEOUT = 5.0
"""Seconds until the page reports that the server does not answer."""
LOCAL_HOSTS = ("127.0.0.1", "localhost", "::1")
_CONTENT_TYPES = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
    "json": "application/json",
}
_HEADERS = (
    ("cache-control", "no-store"),
    ("content-security-policy", "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
)
_VIEWS = frozenset(name for name in vars(Views) if not name.startswith("_"))
_FILES = {file.name: file.read_bytes() for file in (files("trio_extreme.browsing") / "static").iterdir()}


def make_page(connection: Connection, admin: Admin, store: SqlCheckpoints[Any] | None = None) -> Handler:
    """Return the handler that answers requests below `PATH` with what is in a server, and in a store."""
    # Somebody who looks at a cluster without a leader wants to see that.
    fail_without_leader(admin)
    views = Views(connection, admin, store)

    async def answer(request: Request) -> Response:
        if not _is_local(request):
            return _refuse(403, "open this page at its own address")
        if request.method != "GET":
            return _refuse(405, "this page only reads")
        url = urlsplit(request.target)
        folder, _, name = url.path.removeprefix(PATH).rpartition("/")
        if folder == "view" and name in _VIEWS:
            return await _show(getattr(views, name), dict(parse_qsl(url.query)))
        if folder or name not in _FILES:
            return _refuse(404, "there is no such page")
        return _respond(200, name.rpartition(".")[2], _FILES[name])

    return answer


def _is_local(request: Request) -> bool:
    host = request.header("host") or ""
    try:
        name = urlsplit(f"//{host}").hostname
    except ValueError:
        return False
    return name in LOCAL_HOSTS and request.header("origin") in (None, f"http://{host}", f"https://{host}")


async def _show(view: Callable[[dict[str, str]], Awaitable[object]], query: dict[str, str]) -> Response:
    try:
        with trio.fail_after(_TIMEOUT):
            document = await view(query)
    except trio.TooSlowError:
        return _refuse(503, "The server does not answer.")
    except InvalidArgument as error:
        return _refuse(400, str(error), cause="address")
    except AccessDenied as error:
        return _refuse(502, str(error), cause="denial")
    except (TrioExtremeError, ValueError) as error:
        return _refuse(502, str(error))
    return _respond(200, "json", json.dumps(document).encode())


def _refuse(status: int, reason: str, cause: str | None = None) -> Response:
    """Return an error. One with a `cause` concerns a single view, so the page does not put it into its header."""
    return _respond(status, "json", json.dumps({"error": reason, "cause": cause}).encode())


def _respond(status: int, kind: str, body: bytes) -> Response:
    return Response(status, (("content-type", f"{_CONTENT_TYPES[kind]}; charset=utf-8"), *_HEADERS), body)
