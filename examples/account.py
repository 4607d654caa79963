"""Many tasks withdraw money from one account, and none overdraws it: `python examples/account.py`.

Each command reads the stream, decides, and appends only if nobody has appended since. It needs the extra `pydantic`.
"""

from dataclasses import dataclass

import trio

from trio_extreme import Aggregates, EventTypes, open_connection
from trio_extreme.embedded import open_node

STREAM = "account-1"


@dataclass
class Booked:
    """Money was paid in, or out if the amount is negative."""

    amount: int


async def customer(accounts: Aggregates[int, Booked], name: str, amount: int) -> None:
    """Try to withdraw money."""
    result = await accounts.decide(STREAM, lambda balance: [Booked(-amount)] if balance >= amount else [])
    print(f"{name}:", f"got {amount}" if result.events else "there was not enough left")


async def main() -> None:
    """Five customers want 30 each, and there are 100."""
    async with open_node() as node, open_connection(node.settings) as conn:
        accounts = Aggregates(conn, EventTypes(Booked), initial=int, evolve=lambda total, event: total + event.amount)
        await accounts.decide(STREAM, lambda _: [Booked(100)])
        async with trio.open_nursery() as nursery:
            for name in ("Ana", "Boris", "Ceca", "Dejan", "Ema"):
                nursery.start_soon(customer, accounts, name, 30)
        balance, _ = await accounts.load(STREAM)
        print("left:", balance)


if __name__ == "__main__":
    trio.run(main)
