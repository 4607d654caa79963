"""Follows the remedies of the guide to commands for an event that blocks its stream."""

import re
from dataclasses import dataclass
from uuid import UUID

import pytest

from tests.support.pages import read_page
from trio_extreme import (
    Aggregates,
    EventTypes,
    Handlers,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    UnknownEventType,
    UnreadableEvent,
    run_listeners,
)

pytestmark = pytest.mark.parametrize("version", ["4.1.1", "26.1"])


@dataclass
class Deposited:
    amount: int


@dataclass
class Withdrawn:
    amount: int


async def deposit(conn, types):
    accounts = Aggregates(conn, types, initial=list, evolve=lambda amounts, event: [*amounts, event.amount])
    return (await accounts.decide("account-ana", lambda _: [Deposited(1)])).state


async def block_with(conn, event, error):
    await conn.append("account-ana", [NewEvent.of(Deposited(100)), event])
    with pytest.raises(error) as caught:
        await deposit(conn, EventTypes(Deposited))
    assert (caught.value.stream, caught.value.number) == ("account-ana", 1)


@pytest.mark.parametrize(("correction", "expected"), [("Deposited(50)", [100, 50, 1]), ("None", [100, 1])])
async def test_a_correction_applies_to_commands_and_listeners(conn, correction, expected):
    (source,) = re.findall(r"```py\n(CORRECTIONS.*?)```", read_page("aggregates"), re.DOTALL)
    recipe = {"Deposited": Deposited, "Withdrawn": Withdrawn, "EventTypes": EventTypes}
    exec(source.replace("Deposited(50)", correction), recipe)  # noqa: S102 - our own page
    (event_id,) = recipe["CORRECTIONS"]
    await block_with(conn, NewEvent("Deposited", b"fifty", id=UUID(event_id)), UnreadableEvent)
    assert await deposit(conn, recipe["types"]) == expected

    handlers = Handlers(recipe["types"])
    handled = []

    @handlers.on(Deposited)
    async def note(event):
        handled.append(event.body.amount)

    async with run_listeners(Listener(conn, "account-ana", handlers, checkpoints=MemoryCheckpoints())) as running:
        await running.settle()
    assert handled == expected

    await conn.append("account-ana", NewEvent("Deposited", b"sixty"))
    with pytest.raises(UnreadableEvent):
        await deposit(conn, recipe["types"])


async def test_an_unknown_type_can_be_ignored(conn):
    await block_with(conn, NewEvent("Noted"), UnknownEventType)
    assert await deposit(conn, EventTypes(Deposited, ignore=["Noted"])) == [100, 1]


async def test_an_old_event_can_be_upcast(conn):
    await block_with(conn, NewEvent.json("Deposited", {"sum": 50}), UnreadableEvent)
    types = EventTypes(Withdrawn)
    types.add(Deposited, name="Deposited.v2", older={"Deposited": lambda old: {"amount": old.get("sum")} | old})
    assert await deposit(conn, types) == [100, 50, 1]
