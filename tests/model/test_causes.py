"""Every walk along the causes of an error ends, although they form a cycle."""

from dataclasses import dataclass

import pytest
import trio
from sqlalchemy.exc import SQLAlchemyError

from trio_extreme import Credentials, NewEvent, open_admin, open_connection
from trio_extreme.checkpoints.sql.errors import unwrap
from trio_extreme.embedded import open_node
from trio_extreme.model.causes import causes_of, related_errors


def own_cause():
    error = ConnectionError("the vault is unreachable")
    error.__cause__ = error
    return error


def in_own_context():
    """Return what `raise group.exceptions[0]` leaves in an `except*` block."""
    error = ConnectionError("the vault is unreachable")
    error.__context__ = ExceptionGroup("attempts", [error])
    return error


@dataclass(frozen=True)
class Frozen(Exception):
    pass


def test_each_error_of_a_cycle_is_found_once():
    first = KeyError()
    second = in_own_context()
    first.__cause__ = second
    second.__cause__ = first
    assert list(causes_of(first)) == [first, second]
    assert list(related_errors(first)) == [first, second, second.__context__]


def test_a_database_error_may_be_its_own_cause():
    error = SQLAlchemyError()
    error.__cause__ = error
    assert unwrap(error) is error


@pytest.mark.parametrize("make_error", [own_cause, in_own_context, Frozen])
async def test_a_connection_recovers_from_any_error_of_get_credentials(autojump_clock, make_error):
    vault = ["changeit", make_error(), "rotated"]

    async def get_credentials():
        answer = vault.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return Credentials("ops", answer)

    async with open_node(port=None, version="22.10") as node:
        settings = node.settings.replace(get_credentials=get_credentials)
        async with open_connection(settings, connect=node.connect) as conn:
            async with open_admin(node.settings, connect=node.connect) as admin:
                await admin.reset_password("ops", "rotated")
            node.faults.restart()
            with trio.fail_after(5):
                await conn.append("orders", NewEvent("Placed"))
    assert vault == []
