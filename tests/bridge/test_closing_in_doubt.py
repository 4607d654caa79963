"""Under asyncio, a write that may be stored says so if the connection closes while it waits for something else."""

import asyncio

import pytest

from tests.support.accounts import TYPES, Account, deposit, evolve
from tests.support.bridge_apis import AIO, in_face, until
from trio_extreme import Connection, NewEvent, OutcomeUnknown, WrongExpectedVersion, aio
from trio_extreme.wire.commands import Command


@pytest.mark.parametrize("version", ["26.1"])
@in_face
async def test_an_append_that_waits_for_new_credentials(server, settings):
    known = [settings.credentials]
    renewing = asyncio.Event()

    async def get_credentials():
        if known:
            return known.pop()
        renewing.set()
        try:
            await asyncio.Future()
        finally:
            # Longer than the time that a closed connection gives its calls.
            await asyncio.sleep(0.3)

    renewable = settings.replace(username="", password="", get_credentials=get_credentials)
    async with aio.open_connection(renewable) as conn:
        await conn.append("people", NewEvent("Born"))
        async with conn.subscribe_live("people") as events:
            server.call(lambda node: node.faults.drop_reply(Command.WRITE_EVENTS))
            appending = asyncio.create_task(conn.append("people", NewEvent("Moved"), expected=0))
            await anext(events)
        server.call(lambda node: node.faults.starting(silent=0, refusing=3600))
        server.call(lambda node: node.faults.reset_call("Streams/BatchAppend"))
        await renewing.wait()
    with pytest.raises(OutcomeUnknown):
        await appending


@in_face
async def test_a_command_that_pauses_after_a_conflict(settings, monkeypatch):
    store = Connection.append
    conflicts = []

    async def append(conn, stream, events, expected):
        if await conn.last_number(stream) is not None:
            conflicts.append(stream)
            raise WrongExpectedVersion(stream, expected, 0)
        await store(conn, stream, events, expected=expected)
        raise OutcomeUnknown("no answer came", [event.id for event in events])

    monkeypatch.setattr(Connection, "append", append)
    monkeypatch.setattr("trio_extreme.aggregates.conflicts.uniform", lambda *_: 3600)
    async with aio.open_connection(settings) as conn:
        accounts = aio.Aggregates(conn, TYPES, initial=Account, evolve=evolve)
        deciding = asyncio.create_task(accounts.decide("a", deposit(1)))
        await until(AIO, lambda: conflicts)
    with pytest.raises(OutcomeUnknown):
        await deciding
