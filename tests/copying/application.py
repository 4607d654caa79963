"""A small shop, as users would write it: aggregates with snapshots, listeners, a group, and expiring tokens.

What it computes depends only on its seed and on the number of its steps, so a run that moves between servers must end
with the same result as one that does not.
"""

from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from random import Random
from uuid import UUID

import trio

from tests.support.copying import EAGER, read
from trio_extreme import (
    ALL,
    ANY,
    END,
    Listener,
    MemoryCheckpoints,
    NakAction,
    NewEvent,
    StreamDeleted,
    StreamNotFound,
    TrioExtremeError,
    WrongExpectedVersion,
)

ORDERS = "$ce-order"
LISTENERS = (ORDERS, ALL)
WRITERS = ("a", "b")
ACCOUNTS = [f"{writer}{number}" for writer in WRITERS for number in range(2)]


async def persist(work, *args):
    """Repeat a step until it has gone through. A wrong number is no accident: it shows a broken stream."""
    while True:
        try:
            return await work(*args)
        except WrongExpectedVersion:
            raise
        except TrioExtremeError:
            await trio.sleep(0.1)


async def load_account(conn, account):
    """Return the number of the last event, the balance, and the last step."""
    state = {"version": -1, "balance": 0, "step": None}
    with suppress(StreamNotFound):
        state = (await conn.read_event(f"snapshot-{account}", END)).json()
    for event in await read(conn, f"account-{account}", start=state["version"] + 1):
        balance = state["balance"] + event.json()["amount"]
        state = {"version": event.number, "balance": balance, "step": event.json()["step"]}
    return state


class Shop:
    def __init__(self, seed):
        self.checkpoints = MemoryCheckpoints()
        self._randoms = {writer: Random(f"{seed}{writer}") for writer in WRITERS}
        self._steps = dict.fromkeys(WRITERS, 0)
        # For each listener and writer, the steps in the order in which they were seen.
        self._seen = defaultdict(list)
        self._mailed = set()

    async def set_up(self, conn, clock):
        await conn.create_persistent(ORDERS, "mail", EAGER.replace(start_from=0, resolve_link_tos=False))
        clock.days_ago = 60
        await conn.update_metadata("tokens", max_age=timedelta(days=30))
        await conn.append("tokens", NewEvent.json("Issued", "expired"))
        clock.days_ago = 0

    async def write(self, conn, steps, pause=0.0):
        async def run(writer):
            random = self._randoms[writer]
            for _ in range(steps):
                self._steps[writer] += 1
                step = f"{writer}{self._steps[writer]}"
                ids = [UUID(int=random.getrandbits(128)) for _ in range(3)]
                work = random.choice((self._deposit, self._deposit, self._order, self._order, self._tidy_up))
                await persist(work, conn, step, random.randrange(1, 100), ids)
                await trio.sleep(pause)

        async with trio.open_nursery() as nursery:
            for writer in WRITERS:
                nursery.start_soon(run, writer)

    async def _deposit(self, conn, step, amount, ids):
        account = f"{step[0]}{amount % 2}"
        state = await load_account(conn, account)
        if state["step"] != step:
            event = NewEvent.json("Deposited", {"step": step, "amount": amount}, id=ids[0])
            await conn.append(f"account-{account}", event, expected=state["version"])
            state = await load_account(conn, account)
        if state["version"] % 3 == 1:
            await conn.append(f"snapshot-{account}", NewEvent.json("Snapshot", state))
            await conn.update_metadata(f"snapshot-{account}", max_count=1)
            await conn.update_metadata(f"account-{account}", truncate_before=state["version"] + 1)

    async def _order(self, conn, step, amount, ids):
        for stream, kind, expected, event_id in (
            (f"order-{step}", "Placed", -1, ids[0]),
            (f"payment-{step}", "Paid", -1, ids[1]),
            (f"order-{step}", "Shipped", 0, ids[2]),
        ):
            await conn.append(
                stream, NewEvent.json(kind, {"step": step, "amount": amount}, id=event_id), expected=expected
            )

    async def _tidy_up(self, conn, step, amount, ids):
        """Leave dead links in the category, so that it has other numbers on the next server."""
        await conn.append("tokens", NewEvent.json("Issued", step, id=ids[0]))
        with suppress(StreamDeleted):
            await conn.append(f"order-draft{step}", [NewEvent("Drafted"), NewEvent("Drafted")])
            await trio.sleep(0.01)
            await conn.delete_stream(f"order-draft{step}", expected=ANY, hard=amount % 2 == 0)
        with trio.move_on_after(0.1):
            await conn.scavenge()

    @asynccontextmanager
    async def consuming(self, conn):
        async with trio.open_nursery() as nursery:
            for stream in LISTENERS:
                nursery.start_soon(persist, self._listen, conn, stream)
            nursery.start_soon(persist, self._mail, conn)
            yield
            await trio.sleep(10)
            nursery.cancel_scope.cancel()

    async def _listen(self, conn, stream):
        async def handle(event):
            if event.type in ("Placed", "Paid", "Shipped"):
                step = event.json()["step"]
                self._seen[stream, step[0]].append((event.type, step))

        await Listener(conn, stream, handle, checkpoints=self.checkpoints).run()

    async def _mail(self, conn):
        """The group gets the links themselves, and parks the large orders."""
        async with conn.subscribe_persistent(ORDERS, "mail") as consumer:
            async for link in consumer:
                order = await self._follow(conn, link)
                if order is not None and order["amount"] > 60:
                    await consumer.nak(link, action=NakAction.PARK)
                    continue
                if order is not None:
                    self._mailed.add(order["step"])
                await consumer.ack(link)

    async def _follow(self, conn, link):
        number, _, stream = link.data.decode().partition("@")
        if number != "0" or "draft" in stream:
            return None
        return (await conn.read_event(stream, 0)).json()

    async def result(self, conn):
        parked = await read(conn, f"$persistentsubscription-{ORDERS}::mail-parked")
        return {
            "accounts": {account: await load_account(conn, account) for account in ACCOUNTS},
            "read models": dict(self._seen),
            "mailed": self._mailed,
            "parked": {(await self._follow(conn, link))["step"] for link in parked},
            "tokens": {event.json() for event in await read(conn, "tokens")},
        }
