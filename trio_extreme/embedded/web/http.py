"""Routing and authentication for the web interface (docs/internals/protocol.md, 5).

A page is a function from a `PageRequest` to a `Response`, registered with `Web.add`.
"""

import json
import logging
import re
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import parse_qsl, unquote, urlsplit

import trio

from trio_extreme.embedded.requests.acl import ADMINS, DEFAULT_USERS, EVERYONE, SYSTEM, Identity, has_role
from trio_extreme.embedded.requests.clients import NeverAnswered
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.embedded.web.browsers import is_from_another_site
from trio_extreme.model.values import Credentials
from trio_extreme.net.http import Handler, Request, Response

logger = logging.getLogger("trio_extreme.embedded")

JSON = "application/json"
TEXT = "text/plain"
XML = "text/xml"
ANY_KIND = "*/*"
_FORMATS = {"json": JSON, "text": TEXT, "xml": XML}
ANYBODY: frozenset[str] = frozenset()
"""The roles of a page that needs no user."""
ANY_USER = frozenset((EVERYONE,))


class PageRequest(NamedTuple):
    """One request for a page."""

    request: Request
    #: The path parameters, by their names in the pattern.
    parts: Mapping[str, str]
    query: Mapping[str, str]
    identity: Identity | None
    content_type: str


Later: TypeAlias = Callable[[], Awaitable[Response]]
"""The rest of a page that has to wait for something."""
Page: TypeAlias = Callable[[PageRequest], Response | Later]


class _Route(NamedTuple):
    method: str
    pattern: Sequence[str]
    page: Page
    roles: frozenset[str]
    kinds: Sequence[str]
    reads_json: bool
    reads_log: bool
    checks_login: bool

    def match(self, path: Sequence[str]) -> Mapping[str, str] | None:
        """Return the named parts of a path, or None if the path does not fit the pattern."""
        if len(path) != len(self.pattern):
            return None
        parts = {}
        for expected, found in zip(self.pattern, path, strict=True):
            if expected.startswith("{") and found:
                parts[expected[1:-1]] = unquote(found)
            elif expected != found:
                return None
        return parts


class Web:
    """The pages of one node."""

    def __init__(self, service: Service, scheme: str = "http", host: str = "localhost") -> None:
        self._host = host
        self._scheme = scheme
        self._service = service
        self.rules = service.store.version.web
        # Servers have the option since they have gRPC.
        self._is_insecure = service.is_insecure and service.store.version.has_grpc
        self._routes: list[_Route] = []
        #: Answers requests below /web/, where servers have their page for browsers. None if this node has no page.
        self.page: Handler | None = None
        #: Forwards a request to the master. Returns None if this node should answer itself.
        self.ask_master: Callable[[Request], Response | Later | None] = lambda _: None

    def add(
        self,
        method: str,
        pattern: str,
        page: Page,
        *,
        roles: frozenset[str] = ANYBODY,
        kinds: Sequence[str] = (JSON,),
        reads_json: bool = False,
        reads_log: bool = True,
        checks_login: bool = True,
    ) -> None:
        """Add a page at a path like "/subscriptions/{stream}/{group}", for users with one of these roles.

        `kinds` are its content types, the default first. With `reads_json`, the request must have a JSON body. Without
        `reads_log`, the page waits neither for the disk nor for the master. Without `checks_login`, it ignores
        credentials, even wrong ones.
        """
        route = _Route(method, pattern.split("/"), page, roles, kinds, reads_json, reads_log, checks_login)
        self._routes.append(route)

    def guard(self, request: Request) -> Response | None:
        """Return the refusal of a request that another site may have made a browser send, or None."""
        if is_from_another_site(request, self._host):
            return plain(403, "In a browser, open the node by its IP address or as localhost, and from no other site.")
        return None

    def guard_page(self, request: Request) -> Response | None:
        """Return the refusal of a request for `page`, or None.

        That page shows everything, so it needs an admin's login, unless everybody knows the password of `admin`.
        """
        admin = self._service.accounts.get("admin")
        if admin is not None and admin.has_password(DEFAULT_USERS["admin"].password):
            return None
        with suppress(NeverAnswered):
            if has_role(self._identify(request.header("authorization") or ""), (ADMINS,)):
                return None
        # Browsers ask for a password only if the scheme is Basic, which is not that of later servers.
        challenge = ("www-authenticate", 'Basic realm="Event Store", charset="UTF-8"')
        return as_json({"error": "Log in as a user with the role $admins."}, challenge, status=401)

    def reads_log(self, request: Request) -> bool:
        """Return whether the answer depends on stored events."""
        return any(route.reads_log for route, _ in self._find(request))

    def answer(self, request: Request) -> Response:
        """Return the answer to a request for a page that does not wait, 500 for a bug of this package.

        Raises `StorageError` if the file cannot be read, and `NeverAnswered`.
        """
        try:
            response = self._answer(request)
            assert isinstance(response, Response)
        except StorageError, NeverAnswered:
            raise
        except Exception as error:  # noqa: BLE001 - `_report_bug` logs it
            return _report_bug(request, error)
        return response

    async def wait_for_answer(self, request: Request) -> Response:
        """Like `answer`, for any page."""
        await trio.lowlevel.checkpoint()
        try:
            response = self._answer(request)
            return response if isinstance(response, Response) else await response()
        except StorageError, NeverAnswered:
            raise
        except Exception as error:  # noqa: BLE001 - `_report_bug` logs it
            return _report_bug(request, error)

    def _answer(self, request: Request) -> Response | Later:
        found = self._find(request)
        ignores_login = found and not any(route.checks_login for route, _ in found)
        header = None if ignores_login else request.header("authorization")
        if header is not None and self.rules.ignores_colons and header.lower().startswith("basic "):
            # These servers ignore the header if the password has a colon.
            with suppress(ValueError):
                if b64decode(header[6:]).count(b":") > 1:
                    header = None
        identity = None if header is None else self._identify(header)
        if self._is_insecure:
            # A valid login still says who `$current` is.
            identity = SYSTEM if identity is None else Identity(identity.login, identity.roles | SYSTEM.roles)
        elif header is not None and identity is None:
            return self.empty(401, ("www-authenticate", self.rules.challenge))
        if not found:
            return self.empty(404)
        if any(route.reads_log for route, _ in found) and (response := self.ask_master(request)) is not None:
            return response
        if request.method == "OPTIONS":
            return self.empty(200)
        for route, parts in found:
            if route.method == request.method:
                return self._visit(route, parts, request, identity)
        return self.empty(405)

    def _find(self, request: Request) -> Sequence[tuple[_Route, Mapping[str, str]]]:
        try:
            path = urlsplit(request.target).path
        except ValueError:
            # An invalid URL, such as "//[".
            return ()
        if request.target.startswith("//"):
            return ()
        # Servers decode names twice. Older ones split the path after the first time.
        if self.rules.splits_decoded_paths:
            path = re.split("[?#]", unquote(path))[0].replace("\\", "/")
            parts = path.split("/")
        else:
            parts = [unquote(part) for part in path.split("/")]
        return [(route, named) for route in self._routes if (named := route.match(parts)) is not None]

    def _visit(
        self, route: _Route, parts: Mapping[str, str], request: Request, identity: Identity | None
    ) -> Response | Later:
        if request.method == "POST" and request.header("content-length") is None and self.rules.needs_length:
            return Response(411, (("content-type", "text/html; charset=utf-8"),), b"<h1>Length Required</h1>")
        if not may_see(identity, route.roles):
            return self.deny()
        content = (request.header("content-type") or "").partition(";")[0].strip()
        if route.reads_json and content != JSON:
            return self.empty(415)
        query = dict(parse_qsl(urlsplit(request.target).query))
        if query.get("format", "json") not in _FORMATS:
            return self.empty(500)
        accept = _FORMATS[query["format"]] if "format" in query else request.header("accept") or ANY_KIND
        for accepted in accept.split(","):
            for kind in route.kinds:
                if kind == ANY_KIND or accepted.partition(";")[0].strip() in (kind, ANY_KIND):
                    return route.page(PageRequest(request, parts, query, identity, kind))
        return self.empty(406)

    def url(self, visit: PageRequest, path: str) -> str:
        """Return the URL of a path, with the host name that the client used."""
        return f"{self._scheme}://{visit.request.header('host') or ''}{path}"

    def empty(self, status: int, *headers: tuple[str, str]) -> Response:
        """Return a page without content."""
        kind = (("content-type", ""),) if self.rules.sends_empty_content_type else ()
        return Response(status, (*kind, *headers))

    def deny(self) -> Response:
        """Return the response for a user without the required role. Older servers ask for a password again."""
        challenge = (("www-authenticate", self.rules.challenge),) if self.rules.challenges_everybody else ()
        return self.empty(401, *challenge)

    def document(self, kind: str, members: Mapping[str, Any], number: int = 0) -> dict[str, Any]:
        """Add the internal type number that servers show in such a message."""
        found, label = self.rules.messages[kind]
        shown = {"msgTypeId": found + number} if self.rules.shows_message_numbers else {}
        return {**members, **shown, **({"label": label} if label else {})}

    def _identify(self, header: str) -> Identity | None:
        """Return the user of an Authorization header, or None if it is wrong."""
        scheme, _, value = header.strip().partition(" ")
        credentials = None
        with suppress(ValueError):
            if scheme.lower() == "basic":
                text = b64decode(value.strip(), validate=True).decode(self.rules.login_coding)
                login, _, password = text.partition(":")
                # Older servers read the text before a backslash as a Windows domain.
                if not ("\\" in login and self.rules.splits_decoded_paths):
                    credentials = Credentials(login, password)
            elif scheme.lower() == "bearer" and self._service.store.version.takes_tokens:
                credentials = Credentials(token=value.strip())
        return None if credentials is None else self._service.identify(credentials)


def _report_bug(request: Request, error: Exception) -> Response:
    logger.error("the embedded node failed to answer %s %s", request.method, request.target, exc_info=error)
    return plain(500, f"the embedded node failed: {type(error).__name__}; the logger {logger.name} has the traceback")


def may_see(identity: Identity | None, roles: frozenset[str]) -> bool:
    """Return whether the user has one of these roles."""
    return roles is ANYBODY or has_role(identity, roles)


def as_json(document: object, *headers: tuple[str, str], status: int = 200, kind: str = JSON) -> Response:
    """Return a page of JSON, laid out as servers do."""
    return plain(status, json.dumps(document, indent=2, ensure_ascii=False), *headers, kind=kind)


def plain(status: int, text: str, *headers: tuple[str, str], kind: str = TEXT) -> Response:
    """Return a page of text."""
    return Response(status, (("content-type", f"{kind}; charset=utf-8"), *headers), text.encode())
