"""The service Users: accounts and passwords."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from trio_extreme.embedded.grpc.calls import Call, CallFailed, Methods, Status
from trio_extreme.embedded.grpc.core import Core, denied
from trio_extreme.embedded.requests.accounts import Stored
from trio_extreme.embedded.requests.acl import ADMINS, EVERYONE
from trio_extreme.grpc.messages import users as messages

_TICKS = 10
"""Ticks in a microsecond."""


class Users:
    """The methods of the service."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._accounts = accounts = core.service.accounts
        self.methods: Methods = {
            "Create": self.create,
            "Update": partial(self._change, "Update", self._update),
            "Delete": partial(self._change, "Delete", lambda account, _: accounts.delete(account)),
            "Disable": partial(self._change, "Disable", lambda account, _: accounts.update(account, is_disabled=True)),
            "Enable": partial(
                self._change, "Enable", lambda account, _: accounts.update(account, logs_out=False, is_disabled=False)
            ),
            "Details": self.details,
            "ChangePassword": self.change_password,
            "ResetPassword": partial(
                self._change,
                "ResetPassword",
                lambda account, options: accounts.set_password(account, options.new_password),
            ),
        }

    async def create(self, call: Call) -> None:
        """Add a user. This also succeeds if the user exists with the same password."""
        options = (await call.receive_only(messages.CreateReq)).options
        self._core.require_role(call, ADMINS)
        name = options.login_name
        if not self._accounts.create(name, options.full_name, options.groups, options.password):
            raise CallFailed(Status.FAILED_PRECONDITION, "Conflict.", exception="user-conflict", login_name=name)
        await self._core.durable()
        await call.send(messages.CreateResp())

    async def details(self, call: Call) -> None:
        """Return one user, or all of them."""
        options = (await call.receive_only(messages.DetailsReq)).options
        self._core.require_role(call, EVERYONE)
        accounts = [self._find(options.login_name)] if options.login_name else self._accounts.all()
        await call.send(*map(_describe, accounts))

    async def change_password(self, call: Call) -> None:
        """Give a user another password, knowing the old one."""
        options = (await call.receive_only(messages.ChangePasswordReq)).options
        self._core.require_role(call, EVERYONE)
        account = self._find(options.login_name)
        if not account.has_password(options.current_password):
            raise denied()
        self._accounts.set_password(account, options.new_password)
        await self._core.durable()
        await call.send(messages.ChangePasswordResp())

    async def _change(self, method: str, act: Callable[[Stored, Any], None], call: Call) -> None:
        """Do something to one account, as an administrator."""
        options = (await call.receive_only(getattr(messages, f"{method}Req"))).options
        self._core.require_role(call, ADMINS)
        act(self._find(options.login_name), options)
        await self._core.durable()
        await call.send(getattr(messages, f"{method}Resp")())

    def _update(self, account: Stored, options: Any) -> None:
        self._accounts.update(account, full_name=options.full_name, groups=tuple(options.groups), names_groups=True)

    def _find(self, login: str) -> Stored:
        account = self._accounts.find(login)
        if account is None:
            text = f"User '{login}' is not found."
            raise CallFailed(Status.NOT_FOUND, text, exception="user-not-found", login_name=login)
        return account


def _describe(account: Stored) -> Any:
    details = messages.DetailsResp.UserDetails(
        login_name=account.login, full_name=account.full_name, groups=account.groups, disabled=account.is_disabled
    )
    details.last_updated.ticks_since_epoch = account.changed * _TICKS
    return messages.DetailsResp(user_details=details)
