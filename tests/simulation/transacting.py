"""Explicit transactions: written in several steps, continued by their id, and committed by the last writer.

The ledger treats each as one append. None of its events may appear before the commit was requested.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import NamedTuple

import trio

from tests.simulation.client import BAD_LUCK, Client
from tests.simulation.ledger import Call
from trio_extreme import InvalidTransaction, NewEvent, OutcomeUnknown, Transaction, WriteResult


class Manner(NamedTuple):
    """How a workload uses a transaction."""

    #: The writers, one after another. All but the first continue the transaction by its id.
    hands: Sequence[Client]
    #: Whether it is committed at the end. Otherwise its last block ends with an error.
    commits: bool
    #: When to cancel a write. The writer continues after that, and after a failed write.
    haste: Callable[[], AbstractContextManager[trio.CancelScope]] | None


class _Torn(Exception):
    """A block is left without a commit."""


async def transact(stream: str, batches: Sequence[Sequence[NewEvent]], expected: int, manner: Manner) -> WriteResult:
    """One transaction, from its beginning to its commit. Raises `InvalidTransaction` where it is left without."""
    first = manner.hands[0]
    with first.in_time("transaction", calls=len(batches) + 2, hands=manner.hands):
        call = first.ledger.begin(first.name, "append", stream, expected, [one for batch in batches for one in batch])
        call.is_asked = False
        return await first.ledger.record(call, _Work(call, manner).do(batches))


class _Work:
    """The steps of one transaction."""

    def __init__(self, call: Call, manner: Manner) -> None:
        self._call = call
        self._manner = manner

    async def do(self, batches: Sequence[Sequence[NewEvent]]) -> WriteResult:
        """Each hand writes its share."""
        hands = self._manner.hands
        begins = hands[0].conn.transaction(self._call.stream, expected=self._call.expected)
        if len(hands) == 1:
            return await self._finish(begins, hands[0], batches)
        await self._begin(begins, hands[0], batches[:1])
        for hand in hands[1:-1]:
            await self._begin(hand.conn.continue_transaction(begins.id), hand, ())
        return await self._finish(hands[-1].conn.continue_transaction(begins.id), hands[-1], batches[1:])

    async def _begin(self, block: Transaction, hand: Client, batches: Iterable[Sequence[NewEvent]]) -> None:
        """Write something, and leave the rest to others."""
        with suppress(_Torn):
            async with block as tx:
                for batch in batches:
                    await tx.write(batch)
                hand.trace.note(hand.name, f"hands on transaction {tx.id}")
                raise _Torn

    async def _finish(self, block: Transaction, hand: Client, batches: Iterable[Sequence[NewEvent]]) -> WriteResult:
        async with block as tx:
            for batch in batches:
                await self._write(tx, hand, batch)
            if not self._manner.commits:
                raise InvalidTransaction("left without a commit")
            self._call.is_asked = True
        assert tx.result is not None
        return tx.result

    async def _write(self, tx: Transaction, hand: Client, batch: Sequence[NewEvent]) -> None:
        if self._manner.haste is None:
            await tx.write(batch)
            return
        try:
            with self._manner.haste():
                await tx.write(batch)
        except BAD_LUCK as error:
            hand.trace.note(hand.name, f"goes on with transaction {tx.id}, of which it was told: {error}")
            # A write with an unknown outcome prevents the commit. One that certainly failed is left out.
            if not isinstance(error, OutcomeUnknown):
                hand.ledger.leave_out(self._call, batch)
