"""Compares the users of two sides, except their passwords: each server salts its own hashes."""

from contextlib import suppress

from trio_extreme.admin.details import UserDetails
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.copying.selection import is_soft_delete
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.verification.mismatch import Mismatch, describe_absence
from trio_extreme.errors import StreamDeleted, TrioExtremeError
from trio_extreme.model.metadata import metastream

ACCOUNTS = "$user-"
"""The beginning of the name of the stream with a user's account."""

STANDARD_USERS = ("admin", "ops")
"""Their full names differ between versions."""


async def read_users(side: Source) -> dict[str, UserDetails]:
    """Return the users by their logins. An insecure server does not list them, but its log may have some."""
    if isinstance(side, Server):
        with suppress(TrioExtremeError):
            async with side.open_admin() as admin:
                return {user.login: user for user in await admin.users()}
    logins = {event.data.decode(errors="replace") async for page in side.pages("$users") for event in page}  # noqa: ASYNC120 - a cancellation makes the error moot
    users = {}
    for login in sorted(logins):
        if account := await side.last_object(ACCOUNTS + login):
            name = str(account.get("fullName") or "")
            groups = [str(one) for one in account.get("groups") or ()]
            users[login] = UserDetails(login, name, groups, bool(account.get("disabled")))
    return users


async def compare_users(pair: Pair) -> list[Mismatch[UserDetails]]:
    """Return the users that differ. Raises `AccessDenied`."""
    originals = await read_users(pair.source)
    copies = await read_users(pair.target)
    found = []
    for login in sorted(originals.keys() | copies.keys()):
        ours = originals.get(login)
        theirs = copies.get(login)
        subject = f"user {login!r}"
        if ours is not None and theirs is not None:
            if text := _describe_change(ours, theirs):
                found.append(Mismatch(login, ours, theirs, f"{subject} {text}"))
            continue
        was_deleted = await _was_deleted(pair.source if ours is None else pair.target, login)
        if login in STANDARD_USERS and not was_deleted:
            # Not every server has both.
            continue
        if not (was_deleted or (originals and copies)):
            reason = f"the {'target' if originals else 'source'} shows no users"
        elif ours is None and login == pair.target.login:
            reason = "the copy logs in to the target as this user"
        else:
            found.append(Mismatch(login, ours, theirs, describe_absence(subject, ours)))
            continue
        found.append(Mismatch(login, ours, theirs, f"{subject} is not compared: {reason}", is_difference=False))
    return found


def _describe_change(ours: UserDetails, theirs: UserDetails) -> str:
    if set(ours.groups) != set(theirs.groups):
        return f"is in the groups {sorted(ours.groups)} on the source, and {sorted(theirs.groups)} on the target"
    if ours.disabled != theirs.disabled:
        return f"is disabled on the {'source' if ours.disabled else 'target'} only"
    if ours.full_name != theirs.full_name and ours.login not in STANDARD_USERS:
        return "has another full name on the target"
    return ""


async def _was_deleted(side: Source, login: str) -> bool:
    with suppress(StreamDeleted):
        return is_soft_delete(await side.last_event(metastream(ACCOUNTS + login)))
    return True
