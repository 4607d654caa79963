"""The operations on users. Creating one checks its arguments."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from trio_extreme.admin import answers
from trio_extreme.admin.details import UserDetails, read_group_names
from trio_extreme.admin.grpc import FAILURES, Grpc, NotOverGrpc, Unexplained
from trio_extreme.admin.http import Web
from trio_extreme.admin.operation import Operation, change, watching_silence
from trio_extreme.admin.requests import AdminRequest, Password, about_user, check_password, escape, user_profile
from trio_extreme.errors import AccessDenied, InvalidArgument, OperationTimedOut, UserExists, UserNotFound
from trio_extreme.grpc.refusals import fits_in_trailer

_CURRENT = "$current"
_ADMINS = "$admins"
_LISTING = AdminRequest("listing users", "GET", "/users/")


def list_all() -> Operation[list[UserDetails]]:
    async def over_http(web: Web) -> list[UserDetails]:
        return [answers.read_user(user) for user in answers.items(await web.send(_LISTING), "data")]

    async def over_grpc(grpc: Grpc) -> list[UserDetails]:
        await _require_admin(grpc, _LISTING)
        return await _details(grpc, _LISTING)

    return Operation(_LISTING, over_http, over_grpc)


def look_up(login: str) -> Operation[UserDetails]:
    request = about_user("looking up", login, "GET")

    async def over_http(web: Web) -> UserDetails:
        return answers.read_user(answers.member(await web.send(request), "data", dict))

    async def over_grpc(grpc: Grpc) -> UserDetails:
        user = grpc.call.user
        name = login
        if login != _CURRENT:
            await _require_admin(grpc, request)
        elif user is None:
            raise grpc.call.denied()
        elif user.token:
            remedy = f"give the name instead of {_CURRENT!r}, or set http_port in Settings"
            msg = f"login: gRPC cannot tell whose token this is; {remedy}"
            raise NotOverGrpc(InvalidArgument(msg))
        else:
            name = user.login
        found = await _find(grpc, request, name)
        if found is None:
            raise UserNotFound(login)
        return found

    return Operation(request, over_http, over_grpc)


def create(login: str, password: Password, full_name: str, groups: Iterable[str]) -> Operation[None]:
    escape("login", login)  # other requests have the name in their path
    check_password("password", login, password)
    profile = user_profile(full_name, groups)
    body = {"loginName": login, **profile, "password": password}
    action = f"creating user {login!r}"
    request = AdminRequest(action, "POST", "/users/", body, names=(login,), if_exists=UserExists(login))
    return _change(request, "Create", login, password=password, full_name=full_name, groups=profile["groups"])


def update(login: str, full_name: str, groups: Iterable[str]) -> Operation[None]:
    profile = user_profile(full_name, groups)
    request = about_user("changing", login, "PUT", body=profile)
    return _change(request, "Update", login, full_name=full_name, groups=profile["groups"])


def enable(login: str) -> Operation[None]:
    return _change(about_user("enabling", login, "POST", "/command/enable"), "Enable", login)


def disable(login: str) -> Operation[None]:
    return _change(about_user("disabling", login, "POST", "/command/disable"), "Disable", login)


def delete(login: str) -> Operation[None]:
    return _change(about_user("deleting", login, "DELETE"), "Delete", login)


def reset_password(login: str, password: Password) -> Operation[None]:
    check_password("password", login, password)
    body = {"newPassword": password}
    request = about_user("resetting the password of", login, "POST", "/command/reset-password", body)
    return _change(request, "ResetPassword", login, new_password=password)


def change_password(login: str, current: Password, new: Password) -> Operation[None]:
    check_password("current", login, current)
    check_password("new", login, new)
    body = {"currentPassword": current, "newPassword": new}
    request = about_user("changing the password of", login, "POST", "/command/change-password", body)
    operation = _change(request, "ChangePassword", login, current_password=current, new_password=new)

    async def over_grpc(grpc: Grpc) -> None:
        try:
            await operation.over_grpc(grpc)
        except AccessDenied:
            # Every user may call this method, so the current password is wrong.
            raise grpc.call.rejected() from None

    return replace(operation, over_grpc=over_grpc)


def _change(request: AdminRequest, method: str, login: str, **options: Any) -> Operation[None]:
    operation = change(request, f"Users/{method}", login_name=login, **options)

    async def over_grpc(grpc: Grpc) -> None:
        try:
            await operation.over_grpc(grpc)
        except Unexplained:
            exists = None
            # Another error would suggest that the change was not sent.
            with suppress(*FAILURES):
                exists = await _find(grpc, _LISTING, login) is not None  # noqa: ASYNC120 - a cancelled caller needs no error
            if exists is True and method == "Create":
                raise UserExists(login) from None
            if exists is False and method != "Create":
                raise UserNotFound(login) from None
            raise

    return replace(operation, over_grpc=over_grpc)


async def _require_admin(grpc: Grpc, request: AdminRequest) -> None:
    """Refuse a user whom the web interface would refuse. Over gRPC, servers show all users to every user."""
    user = grpc.call.user
    own = await _find(grpc, request, user.login) if user is not None and user.login else None
    if own is not None and _ADMINS not in own.groups:
        raise grpc.call.denied()


async def _find(grpc: Grpc, request: AdminRequest, login: str) -> UserDetails | None:
    # Servers could not say that a user with such a name is missing, so look at all of them.
    wanted = login if fits_in_trailer(login) else ""
    try:
        found = await _details(grpc, replace(request, if_missing=UserNotFound(login)), wanted)
    except UserNotFound:
        return None
    return next((user for user in found if user.login == login), None)


async def _details(grpc: Grpc, request: AdminRequest, login: str = "") -> list[UserDetails]:
    """Return one user, or all of them."""

    async def prefer_web() -> None:
        if await grpc.web.is_offered():
            raise NotOverGrpc(
                OperationTimedOut(f"{request.action}: an insecure server has no users, and never answers")
            )

    async with watching_silence(prefer_web):
        messages = await grpc.send(request, "Users/Details", login_name=login)
    users = [answer.user_details for answer in messages]
    return [
        UserDetails(user.login_name, user.full_name, read_group_names(user.groups), user.disabled) for user in users
    ]
