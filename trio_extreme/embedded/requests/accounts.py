"""The user accounts of a node (docs/internals/protocol.md, 5).

A new or changed account is stored in its stream `$user-…`, as on real servers, and overrides the users that the node
was opened with. The log holds salted hashes, never passwords.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import pbkdf2_hmac
from hmac import compare_digest
from math import inf
from typing import Any

from trio_extreme.embedded.requests.acl import ADMINS, Account, User
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.storage.cache import Cache
from trio_extreme.embedded.storage.metadata import META, dump
from trio_extreme.embedded.storage.records import METADATA_TYPE, WIDE_TOMBSTONE
from trio_extreme.embedded.storage.store import Store

USER, USERS = "$user-", "$users"
NOTICES = "$users-password-notifications"
"""The stream in which the servers of a cluster announce changed passwords."""
CREATED, UPDATED, LISTED, CHANGED = "$UserCreated", "$UserUpdated", "$User", "$PasswordChanged"

_RIGHTS = dump({"$acl": {"$w": ADMINS, "$d": ADMINS, "$mw": ADMINS}})
_NOTICE_METADATA = dump({"$maxAge": 3600})
_NAMES = {"admin": "{} Administrator", "ops": "{} Operations"}
# Servers use PBKDF2 with the old defaults of .NET.
_ALGORITHM, _ROUNDS, _SALT_SIZE, _HASH_SIZE = "sha1", 1000, 16, 20
_CACHE_SIZE = 1024 * 1024
_NOTICED_AFTER = 0.5
"""Seconds for which an old password stays cached. Servers poll `NOTICES` once a second."""


@dataclass(frozen=True, slots=True)
class Stored:
    """An account as it is stored in the log."""

    login: str
    full_name: str
    groups: tuple[str, ...]
    salt: bytes = field(repr=False)
    hash: bytes = field(repr=False)
    is_disabled: bool = False
    #: False if the last update left out the groups. Servers show that differently from an empty list.
    names_groups: bool = True
    #: When this was written, in microseconds since 1970.
    changed: int = 0
    #: The verified password, cached because hashing takes longer than answering a request.
    verified: list[str] = field(default_factory=list, init=False, repr=False, compare=False)

    def has_password(self, password: str) -> bool:
        """Check a password in constant time."""
        if self.verified and compare_digest(self.verified[0].encode(), password.encode()):
            return True
        is_right = compare_digest(_digest(password, self.salt), self.hash)
        if is_right:
            self.verified[:] = [password]
        return is_right

    def to_json(self) -> bytes:
        return _indented(
            {
                "loginName": self.login,
                "fullName": self.full_name,
                "salt": b64encode(self.salt).decode(),
                "hash": b64encode(self.hash).decode(),
                **({"disabled": True} if self.is_disabled else {}),
                **({"groups": list(self.groups)} if self.names_groups else {}),
            }
        )


class Unwritable(Exception):
    """A stream that is needed for accounts has been hard-deleted. Internal to the node."""


def parse_account(login: str, data: bytes, changed: int) -> Stored | None:
    """Parse the data of an event. Return None if it is invalid: admins can write anything to these streams."""
    try:
        found: dict[str, Any] = json.loads(data)
        full_name = str(found.get("fullName") or "")
        groups = tuple(map(str, found.get("groups") or ()))
        # JSON allows lone surrogates, and UTF-8 does not.
        "".join((full_name, *groups)).encode()
        salt, hash_ = (b64decode(found[name], validate=True) for name in ("salt", "hash"))
        is_disabled, names_groups = bool(found.get("disabled")), found.get("groups") is not None
        return Stored(login, full_name, groups, salt, hash_, is_disabled, names_groups, changed)
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None


def _indented(document: dict[str, Any]) -> bytes:
    return json.dumps(document, indent=2, ensure_ascii=False).encode()


def _digest(password: str, salt: bytes) -> bytes:
    return pbkdf2_hmac(_ALGORITHM, password.encode(), salt, _ROUNDS, _HASH_SIZE)


class StoredAccounts:
    """All accounts of a node. `initial` are the users that it was opened with."""

    def __init__(self, store: Store, hub: Hub, initial: Mapping[str, User]) -> None:
        self._store = store
        self._hub = hub
        self._initial = initial
        self._started = store.now()
        #: Calls a function after some seconds. Without it, changes are noticed at once.
        self.after: Callable[[float, Callable[[], None]], None] | None = None
        self.restart()

    def restart(self) -> None:
        """Clear the caches, because a crash may have cut off the end of the log."""
        # By login, with the number of the event that it was read from.
        self._parsed: Cache[tuple[int, Stored | None]] = Cache(_CACHE_SIZE)
        # Accounts that still apply, because the user logged in before a change.
        self._outdated: dict[str, Account] = {}

    def get(self, login: str, /) -> Account | None:
        """Return the account to check a login against. Shortly after a change, this is still the old one."""
        if login in self._outdated:
            return self._outdated[login]
        if self._store.last_number(USER + login) < 0:
            return self._initial.get(login)
        stored = self.find(login)
        return None if stored is None or stored.is_disabled else stored

    def _keep_valid(self, login: str, seconds: float = _NOTICED_AFTER) -> None:
        """Keep the current account valid for `seconds`, if its user has logged in."""
        known = self.get(login)
        if self.after is not None and known is not None and (not isinstance(known, Stored) or known.verified):
            self._outdated[login] = known
            if seconds < inf:
                self.after(seconds, partial(self._forget, login))

    def _forget(self, login: str) -> None:
        self._outdated.pop(login, None)

    def find(self, login: str) -> Stored | None:
        """Return an account, even a disabled one, or None."""
        number = self._store.last_number(USER + login)
        if number < 0 and (user := self._initial.get(login)):
            salt = bytes(_SALT_SIZE)
            full_name = _NAMES.get(login, "").format(self._store.version.product)
            return Stored(login, full_name, user.groups, salt, _digest(user.password, salt), changed=self._started)
        if number in (-1, WIDE_TOMBSTONE) or self._store.is_soft_deleted(USER + login):
            return None
        parsed_number, account = self._parsed.get(login) or (-1, None)
        if parsed_number != number:
            last = self._store.storage.event(USER + login, number)
            account = None if last is None else parse_account(login, last.event.data, last.written)
            self._parsed.put(login, (number, account))
        return account

    def all(self) -> Sequence[Stored]:
        """Return all accounts, sorted by login."""
        events = self._store.records(USERS)
        logins = {event.event.data.decode("utf-8", "replace") for event in events} | set(self._initial)
        return [account for login in sorted(logins) if (account := self.find(login)) is not None]

    def create(self, login: str, full_name: str, groups: Sequence[str], password: str) -> bool:
        """Add a user. Return False if the login exists with a different password."""
        if (existing := self.find(login)) is not None:
            return existing.has_password(password)
        salt = self._store.new_id()
        self._add(Stored(login, full_name, tuple(groups), salt, _digest(password, salt)))
        return True

    def update(self, account: Stored, *, logs_out: bool = True, **changes: Any) -> None:
        """Store changes to an account. With `logs_out`, announce that its cached password is invalid."""
        if logs_out:
            is_refreshed = self._store.version.refreshes_groups or "groups" not in changes
            self._keep_valid(account.login, _NOTICED_AFTER if is_refreshed else inf)
            self._announce_change(account.login)
        account = self._ensure_stored(account)
        self._append(USER + account.login, UPDATED, replace(account, **changes).to_json())

    def set_password(self, account: Stored, password: str) -> None:
        salt = self._store.new_id()
        self.update(account, salt=salt, hash=_digest(password, salt))

    def delete(self, account: Stored) -> None:
        """Delete an account. It can be created again."""
        self._keep_valid(account.login)
        self._ensure_stored(account)
        self._hub.soft_delete(USER + account.login)
        self._announce_change(account.login)

    def _ensure_stored(self, account: Stored) -> Stored:
        """Write one of the initial users to the log, unless it is there already. Return it as it is stored."""
        if self._store.last_number(USER + account.login) < 0:
            salt = self._store.new_id()
            password = self._initial[account.login].password
            account = replace(account, salt=salt, hash=_digest(password, salt))
            self._add(account)
        return account

    def _add(self, account: Stored) -> None:
        self._append(META + USER + account.login, METADATA_TYPE, _RIGHTS)
        self._append(USER + account.login, CREATED, account.to_json())
        self._append(USERS, LISTED, account.login.encode(), is_json=False)

    def _announce_change(self, login: str) -> None:
        if self._store.last_number(NOTICES) < 0:
            self._append(META + NOTICES, METADATA_TYPE, _NOTICE_METADATA)
        self._append(NOTICES, CHANGED, _indented({"loginName": login}))

    def _append(self, stream: str, type_: str, data: bytes, *, is_json: bool = True) -> None:
        if not self._hub.append(stream, type_, data, is_json=is_json):
            raise Unwritable(stream)
