"""The pages that list and change users (docs/protocol.md, 5)."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import quote

from trio_extreme.embedded.cluster.gossip import encode_time
from trio_extreme.embedded.requests.accounts import Stored, Unwritable
from trio_extreme.embedded.requests.acl import ADMINS
from trio_extreme.embedded.requests.clients import NeverAnswered
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.web.http import ANY_USER, ANYBODY, Page, Visit, Web, as_json, as_url, may_see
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
        is_open = version.opens_administration
        see, knowing = (ANYBODY, ANYBODY) if is_open else (ONLY_ADMINS, ANY_USER)
        change = ANYBODY if is_open else ONLY_ADMINS
        everybody = ("/users/", "/users") if version.web.allows_short_users else ("/users/",)
        for path in everybody:
            web.add("GET", path, self.all, roles=see)
            web.add("POST", path, self._guarded(self.create), roles=change, reads_json=True)
        # Must come before "/users/{login}", which would match too.
        web.add("GET", "/users/$current", self.current, roles=knowing)
        web.add("GET", "/users/{login}", self.one, roles=see)
        for method, command, act, roles, reads_json in (
            ("PUT", "", self.update, change, True),
            ("DELETE", "", self.delete, change, False),
            ("POST", "/command/enable", self.enable, change, False),
            ("POST", "/command/disable", self.disable, change, False),
            ("POST", "/command/reset-password", self.reset_password, change, True),
        ):
            page = self._guarded(partial(self._change, act))
            web.add(method, f"/users/{{login}}{command}", page, roles=roles, reads_json=reads_json)
        page = self._guarded(self.change_password)
        web.add("POST", "/users/{login}/command/change-password", page, roles=knowing, reads_json=True)

    def all(self, visit: Visit) -> Response:
        """List all users."""
        return self._answer("Success", {"data": [self._describe(one, visit) for one in self._accounts.all()]}, _ALL)

    def one(self, visit: Visit) -> Response:
        """Show one user."""
        account = self._accounts.find(visit.parts["login"])
        if account is None:
            return self._answer("NotFound", self._no_data(), _ONE)
        return self._answer("Success", {"data": self._describe(account, visit)}, _ONE)

    def current(self, visit: Visit) -> Response:
        """Show the authenticated user."""
        if visit.identity is None:
            return self._answer("Unauthorized", self._no_data(), _CURRENT)
        account = self._accounts.find(visit.identity.login)
        if account is None:
            return self._answer("NotFound", self._no_data(), _CURRENT)
        data = self._encode(account, encode_time(account.changed, zone="+00:00"))
        return self._answer("Success", {"data": data}, _CURRENT)

    def _no_data(self) -> dict[str, Any]:
        return {"data": None} if self._version.web.writes_nulls else {}

    def create(self, visit: Visit) -> Response:
        """Add a user. This also succeeds if the user exists with the same password."""
        body = _Body(visit)
        login = body.text("loginName")
        if not may_see(visit.identity, ONLY_ADMINS):
            return self._result(login, "Unauthorized")
        full_name, groups, password = body.text("fullName", ""), body.texts("groups"), body.password("password")
        _check(login, password)
        if not self._accounts.create(login, full_name, groups, password):
            return self._result(login, "Conflict")
        there = ("location", self._web.url(visit, f"/users/{quote(login, safe='')}"))
        return self._answer("Success", {"loginName": login}, 0, there, status=201)

    def update(self, account: Stored, visit: Visit) -> None:
        """Change a user's full name and groups."""
        body = _Body(visit)
        groups = tuple(body.texts("groups"))
        full_name, names_groups = body.text("fullName", ""), body.has("groups")
        self._accounts.update(account, full_name=full_name, groups=groups, names_groups=names_groups)

    def enable(self, account: Stored, _: Visit) -> None:
        """Let a user log in again."""
        self._accounts.update(account, logs_out=False, is_disabled=False)

    def disable(self, account: Stored, _: Visit) -> None:
        """Stop a user from logging in."""
        self._accounts.update(account, is_disabled=True)

    def delete(self, account: Stored, _: Visit) -> None:
        """Delete a user."""
        self._accounts.delete(account)

    def reset_password(self, account: Stored, visit: Visit) -> None:
        """Set a password without checking the old one."""
        password = _Body(visit).password("newPassword")
        _check(account.login, password)
        self._accounts.set_password(account, password)

    def change_password(self, visit: Visit) -> Response:
        """Set a password after checking the old one. Later servers let users change only their own."""
        login = visit.parts["login"]
        if self._version.owns_passwords and (visit.identity is None or visit.identity.login != login):
            return self._web.deny()
        body = _Body(visit)
        current, password = body.password("currentPassword"), body.password("newPassword")
        account = self._accounts.find(login)
        if account is None:
            return self._result(login, "NotFound")
        _check(login, password)
        if not account.has_password(current):
            return self._result(login, "Unauthorized")
        self._accounts.set_password(account, password)
        return self._result(login, "Success")

    def _change(self, act: Callable[[Stored, Visit], None], visit: Visit) -> Response:
        """Apply an action that needs an admin to the account named in the path."""
        login = visit.parts["login"]
        if not may_see(visit.identity, ONLY_ADMINS):
            return self._result(login, "Unauthorized")
        account = self._accounts.find(login)
        if account is None:
            return self._result(login, "NotFound")
        act(account, visit)
        return self._result(login, "Success")

    def _guarded(self, page: Page) -> Page:
        """Wrap a page so that it answers with an error if the body is invalid or the account cannot be stored."""

        def guarded(visit: Visit) -> Response:
            try:
                return page(visit)
            except _BadBody:
                return self._web.empty(self._version.web.bad_body)
            except Unwritable:
                return self._answer("Error", {}, 0)

        return guarded

    def _describe(self, account: Stored, visit: Visit) -> dict[str, Any]:
        """Return an account, with links to everything that can be done to it."""
        here = self._web.url(visit, f"/users/{as_url(account.login)}")
        turn = "enable" if account.is_disabled else "disable"
        links = {
            "reset-password": f"{here}/command/reset-password",
            "change-password": f"{here}/command/change-password",
            "edit": here,
            "delete": here,
            turn: f"{here}/command/{turn}",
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
        writes_nulls = self._version.web.writes_nulls
        return {name: value for name, value in members.items() if value is not None or writes_nulls}

    def _result(self, login: str, error: str) -> Response:
        return self._answer(error, {"loginName": login}, 0)

    def _answer(
        self, error: str, members: dict[str, Any], number: int, *headers: tuple[str, str], status: int | None = None
    ) -> Response:
        document = self._web.document("users", members | {"success": error == "Success", "error": error}, number)
        if error == "Unauthorized":
            headers = (*headers, ("www-authenticate", self._version.web.page_challenge))
        return as_json(document, *headers, status=status or _STATUS[error])


def _check(login: str, password: str) -> None:
    """Refuse a name and password that no client could log in with."""
    try:
        Credentials(login, password)
    except InvalidArgument as error:
        raise _BadBody from error


class _BadBody(Exception):
    """A body that the server cannot read."""


class _Body:
    """The members of a request's JSON object. Names are case-insensitive."""

    def __init__(self, visit: Visit) -> None:
        try:
            document = json.loads(visit.request.body)
        except (ValueError, RecursionError):
            document = None
        if not isinstance(document, dict):
            raise _BadBody
        self._members = {name.lower(): value for name, value in document.items() if value is not None}

    def has(self, name: str) -> bool:
        return name.lower() in self._members

    def text(self, name: str, default: str | None = None) -> str:
        value = self._members.get(name.lower(), default)
        return _text(name, value)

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
    try:
        utf8_size(name, str(value))
    except InvalidArgument as error:
        raise _BadBody from error
    return str(value)
