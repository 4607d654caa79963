"""The operations on users. Creating one checks its arguments."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from trio_extreme.client.administration.grpc import FAILURES, Grpc, NotOverGrpc, Unexplained
from trio_extreme.client.administration.operation import Operation, change, watching_silence
from trio_extreme.client.administration.web import Web
from trio_extreme.errors import AccessDenied, InvalidArgument, OperationTimedOut, UserExists, UserNotFound
from trio_extreme.model.admin import UserDetails
from trio_extreme.operations import admin
from trio_extreme.operations.admin import AdminRequest, about_user

_CURRENT, _ADMINS = "$current", "$admins"
_LISTING = AdminRequest("listing users", "GET", "/users/")


def list_all() -> Operation[list[UserDetails]]:
    async def over_http(web: Web) -> list[UserDetails]:
        return [admin.read_user(user) for user in admin.items(await web.send(_LISTING), "data")]

    async def over_grpc(grpc: Grpc) -> list[UserDetails]:
        await _require_admin(grpc, _LISTING)
        return await _details(grpc, _LISTING)

    return Operation(_LISTING, over_http, over_grpc)


def look_up(login: str) -> Operation[UserDetails]:
    request = about_user("looking up", login, "GET")

    async def over_http(web: Web) -> UserDetails:
        return admin.read_user(admin.member(await web.send(request), "data", dict))

    async def over_grpc(grpc: Grpc) -> UserDetails:
        user, name = grpc.call.user, login
        if login != _CURRENT:
            await _require_admin(grpc, request)
        elif user is None:
            raise grpc.call.denied()
        elif user.token:
            msg = (
                f"login: gRPC cannot tell whose token this is; give the name instead of {_CURRENT!r}, or set http_port"
            )
            raise NotOverGrpc(InvalidArgument(msg))
        else:
            name = user.login
        found = await _find(grpc, request, name)
        if found is None:
            raise UserNotFound(login)
        return found

    return Operation(request, over_http, over_grpc)


def create(login: str, password: str, full_name: str, groups: Iterable[str]) -> Operation[None]:
    admin.escape("login", login)  # other requests have the name in their path
    admin.check_password("password", login, password)
    profile = admin.user_profile(full_name, groups)
    body = {"loginName": login, **profile, "password": password}
    request = AdminRequest(f"creating user {login!r}", "POST", "/users/", body, {409: UserExists(login)})
    return _change(request, "Create", login, password=password, full_name=full_name, groups=profile["groups"])


def update(login: str, full_name: str, groups: Iterable[str]) -> Operation[None]:
    profile = admin.user_profile(full_name, groups)
    request = about_user("changing", login, "PUT", body=profile)
    return _change(request, "Update", login, full_name=full_name, groups=profile["groups"])


def enable(login: str) -> Operation[None]:
    return _change(about_user("enabling", login, "POST", "/command/enable"), "Enable", login)


def disable(login: str) -> Operation[None]:
    return _change(about_user("disabling", login, "POST", "/command/disable"), "Disable", login)


def delete(login: str) -> Operation[None]:
    return _change(about_user("deleting", login, "DELETE"), "Delete", login)


def reset_password(login: str, password: str) -> Operation[None]:
    admin.check_password("password", login, password)
    body = {"newPassword": password}
    request = about_user("resetting the password of", login, "POST", "/command/reset-password", body)
    return _change(request, "ResetPassword", login, new_password=password)


def change_password(login: str, current: str, new: str) -> Operation[None]:
    admin.check_password("current", login, current)
    admin.check_password("new", login, new)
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
    is_odd = not (login.isascii() and login.isprintable())
    try:
        found = await _details(grpc, replace(request, refusals={404: UserNotFound(login)}), "" if is_odd else login)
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
        answers = await grpc.send(request, "Users/Details", login_name=login)
    users = [answer.user_details for answer in answers]
    return [UserDetails(user.login_name, user.full_name, tuple(user.groups), user.disabled) for user in users]
