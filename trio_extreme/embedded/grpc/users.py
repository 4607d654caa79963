"""The service Users: accounts and passwords."""

from functools import partial

from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.errors import access_denied
from trio_extreme.embedded.grpc.events import TICKS_PER_MICROSECOND
from trio_extreme.embedded.requests.accounts import Stored
from trio_extreme.embedded.requests.acl import ADMINS, EVERYONE
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.wire.commands import Command


async def create(core: Core, call: Call) -> None:
    """Add a user. This also succeeds if the user exists with the same password."""
    options = (await call.receive_only(ADMINS)).options
    await _require_leader(core, call)
    name = options.login_name
    if not core.service.accounts.create(name, options.full_name, options.groups, options.password):
        raise CallFailed(Status.FAILED_PRECONDITION, "Conflict.", exception="user-conflict", login_name=name)
    await core.committer.wait_durable()
    await call.send()


async def change(method: str, core: Core, call: Call) -> None:
    options = (await call.receive_only(EVERYONE if method == "ChangePassword" else ADMINS)).options
    await _require_leader(core, call)
    accounts, account = core.service.accounts, _find(core, options.login_name)
    match method:
        case "Update":
            accounts.update(account, full_name=options.full_name, groups=tuple(options.groups), names_groups=True)
        case "Delete":
            accounts.delete(account)
        case "Disable":
            accounts.update(account, is_disabled=True)
        case "Enable":
            accounts.update(account, logs_out=False, is_disabled=False)
        case "ChangePassword" if not account.has_password(options.current_password):
            raise access_denied()
        case "ChangePassword" | "ResetPassword":
            accounts.set_password(account, options.new_password)
    await core.committer.wait_durable()
    await call.send()


async def send_details(core: Core, call: Call) -> None:
    login = (await call.receive_only(EVERYONE)).options.login_name
    for account in [_find(core, login)] if login else list(core.service.accounts.all()):
        details = {
            "login_name": account.login,
            "full_name": account.full_name,
            "groups": account.groups,
            "disabled": account.is_disabled,
            "last_updated": {"ticks_since_epoch": account.changed * TICKS_PER_MICROSECOND},
        }
        await call.send(user_details=details)


async def _require_leader(core: Core, call: Call) -> None:
    """Send the client to the leader, as for a change of a group. Only the leader writes to its log."""
    await Caller(core, call).wait_until_admitted(Command.UPDATE_PERSISTENT_SUBSCRIPTION)


def _find(core: Core, login: str) -> Stored:
    account = core.service.accounts.find(login)
    if account is None:
        text = f"User '{login}' is not found."
        raise CallFailed(Status.NOT_FOUND, text, exception="user-not-found", login_name=login)
    return account


_CHANGES = ("Update", "Delete", "Disable", "Enable", "ChangePassword", "ResetPassword")
HANDLERS: Handlers = {"Users/Create": create, "Users/Details": send_details}
HANDLERS |= {f"Users/{method}": partial(change, method) for method in _CHANGES}
