"""Users, and their access rights on streams (docs/internals/protocol.md, 3.12)."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from hmac import compare_digest
from typing import Protocol

import trio

from trio_extreme.embedded.storage.metadata import META, Right, split_metastream
from trio_extreme.embedded.storage.store import Store
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.values import MAX_NAME_SIZE, Credentials, utf8_size

ADMINS = "$admins"
OPERATORS = "$ops"
EVERYONE = "$all"
ALL_STREAM = "$all"


@dataclass(frozen=True, slots=True)
class User:
    """A user's password and groups. The repr hides the password.

    Rights are granted to groups or to login names. Members of `$admins` may do everything. Raises `InvalidArgument` for
    an invalid password or group.
    """

    password: str = field(repr=False)
    groups: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not isinstance(self.password, str) or utf8_size("password", self.password) > MAX_NAME_SIZE:
            msg = f"password: must be a string of at most {MAX_NAME_SIZE} bytes, the limit of the protocol"
            raise InvalidArgument(msg)
        object.__setattr__(self, "groups", self.groups if isinstance(self.groups, str) else tuple(self.groups))
        if isinstance(self.groups, str) or not all(isinstance(group, str) and group for group in self.groups):
            raise InvalidArgument(f"groups: must be a tuple of names such as ('staff',), not {self.groups!r}")

    def has_password(self, password: str) -> bool:
        """Check a password in constant time."""
        return compare_digest(self.password.encode(), password.encode())


DEFAULT_USERS: Mapping[str, User] = {
    "admin": User("changeit", (ADMINS,)),
    "ops": User("changeit", (OPERATORS,)),
}
"""The accounts of a new server."""


def with_default_users(users: Mapping[str, User]) -> dict[str, User]:
    """Return `users` together with the default ones. Raises `InvalidArgument` for an invalid user.

    `admin` and `ops` keep their groups unless others are given, so a new password does not lock the admin out.
    """
    accounts = dict(DEFAULT_USERS)
    for login, user in users.items():
        if not isinstance(user, User):
            # Show only the type, because the value may be a password.
            raise InvalidArgument(f"users: the account of {login!r} is a {type(user).__name__}; give a User")
        Credentials(login, user.password)
        accounts[login] = replace(user, groups=user.groups or DEFAULT_USERS.get(login, user).groups)
    return accounts


NO_TOKENS: Mapping[str, str] = frozendict()
_NOBODY = User("nobody has this one")


@dataclass(frozen=True, slots=True)
class Identity:
    """An authenticated user. The roles include the login name."""

    login: str
    roles: frozenset[str]


SYSTEM = Identity("system", frozenset((ADMINS,)))
"""The identity of every caller if the node ignores credentials."""


def has_role(identity: Identity | None, roles: Collection[str]) -> bool:
    """Return whether a user has one of these roles. Every user has `$all`, and anonymous clients have none."""
    return identity is not None and (EVERYONE in roles or not identity.roles.isdisjoint(roles))


class Account(Protocol):
    """A user that can log in with a password."""

    @property
    def groups(self) -> tuple[str, ...]: ...

    def has_password(self, password: str) -> bool: ...


class Accounts(Protocol):
    """The accounts that can log in, for example a dict of `User`."""

    def get(self, login: str, /) -> Account | None: ...


def authenticate(users: Accounts, credentials: Credentials, tokens: Mapping[str, str] = NO_TOKENS) -> Identity | None:
    """Return the user's identity, or None for an unknown login, a wrong password or an unknown token."""
    # `Credentials` strips its token, and a test may have read both from the same file.
    owners = (login for token, login in tokens.items() if token.strip() == credentials.token)
    login = next(owners, "") if credentials.token else credentials.login
    user = users.get(login)
    # Compare a password for unknown logins too, so that they are not refused faster.
    is_right = (user or _NOBODY).has_password(credentials.password)
    if user is None or not (credentials.token or is_right):
        return None
    return Identity(login, frozenset((login, *user.groups)))


_ON_METASTREAM = {Right.READ: Right.READ_METADATA, Right.WRITE: Right.WRITE_METADATA}


def awaits_rules(store: Store, identity: Identity | None) -> bool:
    """Return whether a node denies every stream to this user, because it is starting."""
    is_starting = store.has_rules_at is not None and trio.current_time() < store.has_rules_at
    return is_starting and not has_role(identity, (ADMINS,))


def is_allowed(store: Store, identity: Identity | None, right: Right, stream: str) -> bool:
    """Check a user's right on a stream. An `identity` of None is anonymous."""
    if identity is SYSTEM:
        return True
    if (identity is None and not store.version.allows_anonymous) or awaits_rules(store, identity):
        return False
    depth, stream = split_metastream(stream)
    if depth:
        # A metastream has no rights of its own; deleting one is refused even to admins.
        if right not in _ON_METASTREAM or (depth > 1 and not store.version.opens_nested_metastreams):
            return False
        right = _ON_METASTREAM[right]
        # The metadata of a metastream has the default rights of a system stream.
        stream = stream if depth == 1 else META + stream
    if stream == ALL_STREAM and right in (Right.WRITE, Right.DELETE):
        return False
    if identity is not None and ADMINS in identity.roles:
        return True
    is_system = stream.startswith("$")
    roles = store.metadata(stream).acl.get(right)
    if roles is None:
        roles = store.settings()[is_system].get(right, (ADMINS,) if is_system else (EVERYONE,))
    return EVERYONE in roles or (identity is not None and not identity.roles.isdisjoint(roles))
