"""A connection on Trio refuses calls from outside its `trio.run`, and goes on working."""

import asyncio
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import trio

from tests.support.accounts import accounts_on, deposit
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from trio_extreme import ANY, START, FanoutListener, GroupListener, NewAppend, PersistentSettings, open_connection
from trio_extreme.embedded import open_node


async def enter(manager):
    async with manager:
        pass


CALLS = {
    "ping": lambda it: it.conn.ping(),
    "append": lambda it: it.conn.append("people", new_events(1)),
    "append_many": lambda it: it.conn.append_many([NewAppend("people", new_events(1))]),
    "delete_stream": lambda it: it.conn.delete_stream("people", expected=ANY),
    "update_metadata": lambda it: it.conn.update_metadata("people", max_count=1),
    "ensure_persistent": lambda it: it.conn.ensure_persistent("people", "other"),
    "read_event": lambda it: it.conn.read_event("people", 0),
    "head": lambda it: it.conn.head(),
    "place_at": lambda it: it.conn.place_at("people", datetime.now(UTC)),
    "scavenge": lambda it: it.conn.scavenge(),
    "read_stream": lambda it: anext(it.conn.read_stream("people")),
    "read_all": lambda it: anext(it.conn.read_all().pages()),
    "changes": lambda it: anext(it.conn.changes()),
    "subscribe": lambda it: enter(it.conn.subscribe("people")),
    "subscribe_live": lambda it: enter(it.conn.subscribe_live("people")),
    "subscribe_persistent": lambda it: enter(it.conn.subscribe_persistent("people", "group")),
    "next event": lambda it: anext(it.events),
    "next list": lambda it: anext(it.events.batches()),
    "next of a group": lambda it: anext(it.group),
    "next notice of a group": lambda it: anext(it.group.with_notices()),
    "ack": lambda it: it.group.ack(it.taken),
    "nak": lambda it: it.group.nak(it.taken),
    "decide": lambda it: accounts_on(it.conn).decide("a", deposit(1)),
    "load": lambda it: accounts_on(it.conn).load("a"),
    "run": lambda it: listen(it.conn, Seen()).run(),
    "run of a group": lambda it: GroupListener(it.conn, "people", "group", Seen()).run(),
    "run of a fanout": lambda it: FanoutListener(it.conn, "people", Seen()).run(),
    "pause": lambda it: it.listener.pause(),
    "patch": lambda it: it.listener.patch(Seen()),
    "rebuild": lambda it: it.listener.rebuild(Seen()),
    "reached": lambda it: it.listener.reached(5),
    "has_reached": lambda it: it.listener.has_reached(5, within=1),
    "catch_up": lambda it: it.listener.catch_up(),
}
OF_ONE_PROTOCOL = {
    "4.1.1": {"transaction": lambda it: enter(it.conn.transaction("people", expected=ANY))},
    "26.1": {"append_atomically": lambda it: it.conn.append_atomically([NewAppend("people", new_events(1))])},
}
TRIO_REFUSES_FIRST = {"ping", "read_stream", "decide", "load", "run", "run of a group"} | {
    "next event",
    "next of a group",
    "next notice of a group",
}
"""Under asyncio, these fail in a function of Trio's before they get to the connection."""


def outcome_in(run, call, objects):
    async def main():
        await call(objects)

    async def limited():
        with trio.fail_after(3):
            await main()

    try:
        trio.run(limited) if run == "trio" else asyncio.run(asyncio.wait_for(main(), 3))
    except Exception as error:  # noqa: BLE001 - the test looks at it
        return error
    return None


@pytest.mark.parametrize("version", [pytest.param("4.1.1", marks=pytest.mark.slow), "26.1"])
@pytest.mark.parametrize("run", ["trio", pytest.param("asyncio", marks=pytest.mark.slow)])
async def test_each_kind_of_call_is_refused(version, run):
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.create_persistent("people", "group", PersistentSettings(start_from=START))
        await conn.append("people", new_events(1))
        seen = Seen()
        async with (
            conn.subscribe("people") as events,
            conn.subscribe_persistent("people", "group") as group,
            running(listener := listen(conn, seen)),
        ):
            await anext(events)
            objects = SimpleNamespace(
                conn=conn, events=events, group=group, taken=await anext(group), listener=listener
            )
            outcomes = {
                name: await trio.to_thread.run_sync(outcome_in, run, call, objects)
                for name, call in (CALLS | OF_ONE_PROTOCOL[version]).items()
            }
            for name, error in outcomes.items():
                assert type(error) is RuntimeError, (name, error)
                names_the_faces = "trio_extreme.blocking" in str(error) and "trio_extreme.aio" in str(error)
                assert names_the_faces or (run == "asyncio" and name in TRIO_REFUSES_FIRST), (name, error)

            assert (await conn.append("people", new_events(1))).last == 1
            assert ((await anext(events)).number, (await anext(group)).number) == (1, 1)
            assert (await seen.wait_for(2), group.statistics().held) == ([0, 1], 2)
