"""Follow all streams of a category as one: `python examples/categories.py`.

Each account has its own stream. The server's projection `$by_category` puts a link to every event of these streams into
`$ce-account`, in the order in which they were written.
"""

from collections import Counter
from typing import TYPE_CHECKING

import trio

from trio_extreme import Connection, NewEvent, open_connection
from trio_extreme.embedded import open_node

if TYPE_CHECKING:
    from trio_extreme import Event

PAYMENTS = [("anna", 50), ("ben", 20), ("anna", -80), ("ben", -5), ("anna", 40)]


def book(balances: Counter[str], event: Event) -> None:
    """Update the balance of an account, and print when it goes below zero or comes back."""
    account = event.stream.removeprefix("account-")
    before = balances[account]
    balances[account] += event.json()["amount"]
    if (before < 0) != (balances[account] < 0):
        print(f"{account} is {'overdrawn' if before >= 0 else 'back'} at {balances[account]}")


async def pay(conn: Connection) -> None:  # noqa: ASYNC910 - there are some
    """Append the payments."""
    for account, amount in PAYMENTS:
        await conn.append(f"account-{account}", NewEvent.json("Paid", {"amount": amount}))


async def main() -> None:
    """Follow all accounts at once, then list them."""
    async with open_node(projections=True) as node, open_connection(node.settings) as conn:
        await pay(conn)
        balances: Counter[str] = Counter()
        async with conn.subscribe("$ce-account") as events:
            async for event in events:
                book(balances, event)
                # The number of the link, not of the event: where to go on after a restart.
                if event.checkpoint == len(PAYMENTS) - 1:
                    break
        async for event in conn.read_stream("$streams"):
            print(f"{event.stream}: {balances[event.stream.removeprefix('account-')]}")


if __name__ == "__main__":
    trio.run(main)
