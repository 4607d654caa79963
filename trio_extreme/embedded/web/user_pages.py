"""The pages that list and change users (docs/internals/protocol.md, 5)."""

import json
import re
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import quote

from trio_extreme.embedded.cluster.gossip import encode_time
from trio_extreme.embedded.requests.accounts import Stored, Unwritable
from trio_extreme.embedded.requests.acl import ADMINS, SYSTEM
from trio_extreme.embedded.requests.clients import NeverAnswered
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.web.http import ANY_USER, ANYBODY, PageRequest, Web, as_json, may_see
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.values import Credentials, utf8_size
from trio_extreme.net.http import Response

ONLY_ADMINS = frozenset((ADMINS,))
_STATUS = {"Success": 200, "NotFound": 404, "Conflict": 409, "Unauthorized": 401, "Error": 500}
_ONE, _ALL, _CURRENT = 1, 2, 3
"""Offsets to the `msgTypeId` of messages about users."""


class UserPages:
    """The pages below `/users`."""

    def __init__(self, service: Service, web: Web) -> None:
        self._accounts = service.accounts
        self._web = web
        self._version = version = service.store.version
        # Older servers check rights only for changes, and do so inside the page.
        admins, users = (ANYBODY, ANYBODY) if version.has_public_administration else (ONLY_ADMINS, ANY_USER)
        for path in ("/users/", "/users") if version.web.allows_short_users else ("/users/",):
            web.add("GET", path, self.all, roles=admins)
            web.add("POST", path, partial(self._catch_errors, self.create), roles=admins, reads_json=True)
        # Must come before "/users/{login}", which would match too.
        web.add("GET", "/users/$current", self.current, roles=users)
        web.add("GET", "/users/{login}", self.one, roles=admins)
        for method, path, action in (
            ("PUT", "/users/{login}", "update"),
            ("DELETE", "/users/{login}", "delete"),
            ("POST", "/users/{login}/command/enable", "enable"),
            ("POST", "/users/{login}/command/disable", "disable"),
            ("POST", "/users/{login}/command/reset-password", "reset"),
        ):
            page = partial(self._catch_errors, partial(self._change, action))
            web.add(method, path, page, roles=admins, reads_json=action in ("update", "reset"))
        page = partial(self._catch_errors, self.change_password)
        web.add("POST", "/users/{login}/command/change-password", page, roles=users, reads_json=True)

    def all(self, visit: PageRequest) -> Response:
        return self._answer("Success", {"data": [self._describe(one, visit) for one in self._accounts.all()]}, _ALL)

    def one(self, visit: PageRequest) -> Response:
        account = self._accounts.find(visit.parts["login"])
        if account is None:
            return self._answer("NotFound", {"data": None}, _ONE)
        return self._answer("Success", {"data": self._describe(account, visit)}, _ONE)

    def current(self, visit: PageRequest) -> Response:
        """Show the authenticated user."""
        if visit.identity is None:
            return self._answer("Unauthorized", {"data": None}, _CURRENT)
        account = self._accounts.find(visit.identity.login)
        if account is None:
            return self._answer("NotFound", {"data": None}, _CURRENT)
        data = self._encode(account, encode_time(account.changed, zone="+00:00"))
        return self._answer("Success", {"data": data}, _CURRENT)

    def create(self, visit: PageRequest) -> Response:
        """Add a user. This also succeeds if the user exists with the same password."""
        body = _Body(visit)
        login = body.text("loginName")
        if not may_see(visit.identity, ONLY_ADMINS):
            return self._result(login, "Unauthorized")
        full_name, groups, password = body.text("fullName", ""), body.texts("groups"), body.password("password")
        Credentials(login, password)
        if not self._accounts.create(login, full_name, groups, password):
            return self._result(login, "Conflict")
        there = ("location", self._web.url(visit, f"/users/{quote(login, safe='')}"))
        return self._answer("Success", {"loginName": login}, 0, there, status=201)

    def change_password(self, visit: PageRequest) -> Response:
        """Set a password after checking the old one. Later servers let users change only their own."""
        login = visit.parts["login"]
        is_own = visit.identity is not None and (visit.identity is SYSTEM or visit.identity.login == login)
        if self._version.changes_own_password_only and not is_own:
            return self._web.deny()
        body = _Body(visit)
        current, password = body.password("currentPassword"), body.password("newPassword")
        account = self._accounts.find(login)
        if account is None:
            return self._result(login, "NotFound")
        Credentials(login, password)
        if not account.has_password(current):
            return self._result(login, "Unauthorized")
        self._accounts.set_password(account, password)
        return self._result(login, "Success")

    def _change(self, action: str, visit: PageRequest) -> Response:
        """Apply an action that needs an admin to the account named in the path."""
        login = visit.parts["login"]
        if not may_see(visit.identity, ONLY_ADMINS):
            return self._result(login, "Unauthorized")
        account = self._accounts.find(login)
        if account is None:
            return self._result(login, "NotFound")
        if action == "update":
            body = _Body(visit)
            full_name, groups = body.text("fullName", ""), tuple(body.texts("groups"))
            self._accounts.update(account, full_name=full_name, groups=groups, names_groups=body.has("groups"))
        elif action == "reset":
            password = _Body(visit).password("newPassword")
            Credentials(account.login, password)
            self._accounts.set_password(account, password)
        elif action == "delete":
            self._accounts.delete(account)
        else:
            self._accounts.update(account, logs_out=action == "disable", is_disabled=action == "disable")
        return self._result(login, "Success")

    def _catch_errors(self, page: Callable[[PageRequest], Response], visit: PageRequest) -> Response:
        try:
            return page(visit)
        except _BadBody, InvalidArgument:
            # The pages construct `Credentials` to refuse a name or password that no client could log in with.
            return self._web.empty(self._version.web.bad_body)
        except Unwritable:
            return self._answer("Error", {}, 0)

    def _describe(self, account: Stored, visit: PageRequest) -> dict[str, Any]:
        """Return an account, with links to everything that can be done to it."""
        # .NET leaves existing escapes alone.
        login = re.sub("%(?![0-9A-Fa-f]{2})", "%25", account.login.replace("\\", "/"))
        here = self._web.url(visit, "/users/" + quote(login, safe="%/+:@&$=,;!*'()~"))
        toggle = "enable" if account.is_disabled else "disable"
        links = {
            "reset-password": f"{here}/command/reset-password",
            "change-password": f"{here}/command/change-password",
            "edit": here,
            "delete": here,
            toggle: f"{here}/command/{toggle}",
        }
        return self._encode(account, None) | {"links": [{"href": url, "rel": name} for name, url in links.items()]}

    def _encode(self, account: Stored, changed: str | None) -> dict[str, Any]:
        members = {
            "loginName": account.login,
            "fullName": account.full_name,
            "groups": list(account.groups) if account.names_groups else None,
            "dateLastUpdated": changed,
            "disabled": account.is_disabled,
        }
        return self._omit_nulls(members)

    def _omit_nulls(self, members: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in members.items() if value is not None or self._version.web.writes_nulls}

    def _result(self, login: str, error: str) -> Response:
        return self._answer(error, {"loginName": login}, 0)

    def _answer(
        self, error: str, members: dict[str, Any], number: int, *headers: tuple[str, str], status: int | None = None
    ) -> Response:
        members = self._omit_nulls(members) | {"success": error == "Success", "error": error}
        if error == "Unauthorized":
            headers = (*headers, ("www-authenticate", self._version.web.page_challenge))
        return as_json(self._web.document("users", members, number), *headers, status=status or _STATUS[error])


class _BadBody(Exception):
    """A body that the server cannot read."""


class _Body:
    """The members of a request's JSON object. Names are case-insensitive."""

    def __init__(self, visit: PageRequest) -> None:
        try:
            document = json.loads(visit.request.body)
        except ValueError, RecursionError:
            document = None
        if not isinstance(document, dict):
            raise _BadBody
        self._members = {name.lower(): value for name, value in document.items() if value is not None}

    def has(self, name: str) -> bool:
        return name.lower() in self._members

    def text(self, name: str, default: str | None = None) -> str:
        return _text(name, self._members.get(name.lower(), default))

    def texts(self, name: str) -> list[str]:
        values = self._members.get(name.lower(), [])
        if not isinstance(values, list):
            raise _BadBody
        return [_text(name, value) for value in values]

    def password(self, name: str) -> str:
        """Return a password. Servers never answer if it is missing."""
        if name.lower() not in self._members:
            raise NeverAnswered
        return self.text(name)


def _text(name: str, value: object) -> str:
    # Servers convert numbers to text.
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise _BadBody
    utf8_size(name, str(value))
    return str(value)
