"""Routing and authentication for the web interface (docs/protocol.md, 5).

A page is a function from a `Visit` to a `Response`, registered with `Web.add`.
"""

from __future__ import annotations

import json
import logging
import re
from base64 import b64decode
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from trio_extreme.embedded.requests.acl import EVERYONE, Identity
from trio_extreme.embedded.requests.clients import NeverAnswered
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.model.values import Credentials
from trio_extreme.net.http import Handler, Request, Response

logger = logging.getLogger("trio_extreme.embedded")

JSON = "application/json"
TEXT = "text/plain"
XML = "text/xml"
ANYBODY: frozenset[str] = frozenset()
"""The roles of a page that needs no user."""
ANY_USER = frozenset((EVERYONE,))


class Visit(NamedTuple):
    """One request for a page."""

    request: Request
    #: The path parameters, by their names in the pattern.
    parts: Mapping[str, str]
    query: Mapping[str, str]
    identity: Identity | None
    #: The negotiated content type.
    wants: str


Page: TypeAlias = Callable[[Visit], Response]


class _Route(NamedTuple):
    method: str
    pattern: Sequence[str]
    page: Page
    roles: frozenset[str]
    kinds: Sequence[str]
    reads_json: bool
    reads_log: bool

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

    def __init__(self, service: Service, scheme: str = "http") -> None:
        self._scheme = scheme
        self._service = service
        self._rules = service.store.version.web
        self._routes: list[_Route] = []
        #: Answers requests below /web/, where servers have their page for browsers. None if this node has no page.
        self.page: Handler | None = None
        #: Forwards a request to the master. Returns None if this node should answer itself.
        self.ask_master: Callable[[Request], Response | None] = lambda _: None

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
    ) -> None:
        """Add a page at a path like "/subscriptions/{stream}/{group}", for users with one of these roles.

        `kinds` are its content types, the default first. With `reads_json`, the request must have a JSON body. Without
        `reads_log`, the page waits neither for the disk nor for the master.
        """
        self._routes.append(_Route(method, pattern.split("/"), page, roles, kinds, reads_json, reads_log))

    def reads_log(self, request: Request) -> bool:
        """Return whether the answer depends on stored events."""
        return any(route.reads_log for route, _ in self._find(request))

    def answer(self, request: Request) -> Response:
        """Return the answer to a request, 500 for a bug of this package.

        Raises `StorageError` if the file cannot be read, and `NeverAnswered`.
        """
        try:
            return self._answer(request)
        except (StorageError, NeverAnswered):
            raise
        except Exception as error:
            logger.exception("the embedded node failed to answer %s %s", request.method, request.target)
            text = f"the embedded node failed: {type(error).__name__}; the logger {logger.name} has the traceback"
            return plain(500, text)

    def _answer(self, request: Request) -> Response:
        found = self._find(request)
        header = self._read_header(request)
        identity = None if header is None else self._identify(header)
        if header is not None and identity is None:
            return self.empty(401, ("www-authenticate", self._rules.challenge))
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
        if self._rules.splits_decoded_paths:
            path = re.split("[?#]", unquote(path))[0].replace("\\", "/")
            parts = path.split("/")
        else:
            parts = [unquote(part) for part in path.split("/")]
        return [(route, named) for route in self._routes if (named := route.match(parts)) is not None]

    def _visit(self, route: _Route, parts: Mapping[str, str], request: Request, identity: Identity | None) -> Response:
        if request.method == "POST" and request.header("content-length") is None and self._rules.needs_length:
            return Response(411, (("content-type", "text/html; charset=utf-8"),), b"<h1>Length Required</h1>")
        if not may_see(identity, route.roles):
            return self.deny()
        content = (request.header("content-type") or "").partition(";")[0].strip()
        if route.reads_json and content != JSON:
            return self.empty(415)
        query = dict(parse_qsl(urlsplit(request.target).query))
        if query.get("format", "json") not in _FORMATS:
            return self.empty(500)
        wants = _choose_kind(query.get("format"), request.header("accept"), route.kinds)
        if wants is None:
            return self.empty(406)
        return route.page(Visit(request, parts, query, identity, wants))

    def url(self, visit: Visit, path: str) -> str:
        """Return the URL of a path, with the host name that the client used."""
        return f"{self._scheme}://{visit.request.header('host') or ''}{path}"

    @property
    def gives_up(self) -> bool:
        """True if a request that is never handled gets a timeout response."""
        return self._rules.gives_up

    def empty(self, status: int, *headers: tuple[str, str]) -> Response:
        """Return a page without content."""
        kind = (("content-type", ""),) if self._rules.sends_empty_content_type else ()
        return Response(status, (*kind, *headers))

    def deny(self) -> Response:
        """Return the response for a user without the required role. Older servers ask for a password again."""
        challenge = (("www-authenticate", self._rules.challenge),) if self._rules.challenges_everybody else ()
        return self.empty(401, *challenge)

    def document(self, kind: str, members: Mapping[str, Any], number: int = 0) -> dict[str, Any]:
        """Add the internal type number that servers show in such a message."""
        found, label = self._rules.messages[kind]
        return {**members, "msgTypeId": found + number, **({"label": label} if label else {})}

    def _read_header(self, request: Request) -> str | None:
        """Return the Authorization header. Some servers ignore it if the password has a colon."""
        header = request.header("authorization")
        if header is not None and self._rules.ignores_colons and header.lower().startswith("basic "):
            with suppress(ValueError):
                if b64decode(header[6:]).count(b":") > 1:
                    return None
        return header

    def _identify(self, header: str) -> Identity | None:
        """Return the user of an Authorization header, or None if it is wrong."""
        scheme, _, value = header.strip().partition(" ")
        try:
            credentials = self._read_credentials(scheme.lower(), value.strip())
        except ValueError:
            return None
        return None if credentials is None else self._service.identify(credentials)

    def _read_credentials(self, scheme: str, value: str) -> Credentials | None:
        if scheme == "basic":
            login, _, password = b64decode(value, validate=True).decode(self._rules.login_coding).partition(":")
            # Older servers read the text before a backslash as a Windows domain.
            is_domain = "\\" in login and self._rules.splits_decoded_paths
            return None if is_domain else Credentials(login, password)
        if scheme == "bearer" and self._service.store.version.takes_tokens:
            return Credentials(token=value)
        return None


def as_url(name: str) -> str:
    """Escape a name for a path as .NET does, leaving existing escapes alone."""
    return quote(re.sub("%(?![0-9A-Fa-f]{2})", "%25", name.replace("\\", "/")), safe="%/+:@&$=,;!*'()~")


def may_see(identity: Identity | None, roles: frozenset[str]) -> bool:
    """Return whether the user has one of these roles."""
    if roles is ANYBODY:
        return True
    return identity is not None and (EVERYONE in roles or not identity.roles.isdisjoint(roles))


def _choose_kind(format: str | None, accept: str | None, kinds: Sequence[str]) -> str | None:
    """Return the content type to answer with, or None. `?format=` decides, otherwise the Accept header."""
    if not kinds:
        return None
    if format is not None:
        return _FORMATS[format] if _FORMATS[format] in kinds else None
    wanted = [kind.partition(";")[0].strip() for kind in (accept or "*/*").split(",")]
    return next((kinds[0] if kind == "*/*" else kind for kind in wanted if kind == "*/*" or kind in kinds), None)


_FORMATS = {"json": JSON, "text": TEXT, "xml": XML}


def as_json(document: object, *headers: tuple[str, str], status: int = 200, kind: str = JSON) -> Response:
    """Return a page of JSON, laid out as servers do."""
    body = json.dumps(document, indent=2, ensure_ascii=False).encode()
    return Response(status, (("content-type", f"{kind}; charset=utf-8"), *headers), body)


def plain(status: int, text: str, *headers: tuple[str, str], kind: str = TEXT) -> Response:
    """Return a page of text."""
    return Response(status, (("content-type", f"{kind}; charset=utf-8"), *headers), text.encode())
