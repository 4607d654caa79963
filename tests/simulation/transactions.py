"""Explicit transactions: written in several steps, continued by their id, and committed by the last writer.

The ledger treats each as one append. None of its events may appear before the commit was requested.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import NamedTuple

import trio

from tests.simulation.client import TRANSIENT_ERRORS, Client
from tests.simulation.ledger import Call
from trio_extreme import InvalidTransaction, NewEvent, OutcomeUnknown, Transaction, WriteResult


class TransactionPlan(NamedTuple):
    """How a workload uses a transaction."""

    #: The writers, one after another. All but the first continue the transaction by its id.
    clients: Sequence[Client]
    #: Whether it is committed at the end. Otherwise its last block ends with an error.
    commits: bool
    #: When to cancel a write. The writer continues after that, and after a failed write.
    cancelling: Callable[[], AbstractContextManager[trio.CancelScope]] | None


class _Abandoned(Exception):
    """A block is left without a commit."""


async def transact(
    stream: str, batches: Sequence[Sequence[NewEvent]], expected: int, plan: TransactionPlan
) -> WriteResult:
    """Run one transaction. Raises `InvalidTransaction` if the plan is to abandon it."""
    first = plan.clients[0]
    with first.in_time("transaction", calls=len(batches) + 2, clients=plan.clients):
        call = first.ledger.begin(first.name, "append", stream, expected, [one for batch in batches for one in batch])
        call.is_asked = False
        return await first.ledger.record(call, _Work(call, plan).do(batches))


class _Work:
    """The steps of one transaction."""

    def __init__(self, call: Call, plan: TransactionPlan) -> None:
        self._call = call
        self._plan = plan

    async def do(self, batches: Sequence[Sequence[NewEvent]]) -> WriteResult:
        clients = self._plan.clients
        begins = clients[0].conn.transaction(self._call.stream, expected=self._call.expected)
        if len(clients) == 1:
            return await self._finish(begins, clients[0], batches)
        await self._begin(begins, clients[0], batches[:1])
        for client in clients[1:-1]:
            await self._begin(client.conn.continue_transaction(begins.id), client, ())
        return await self._finish(clients[-1].conn.continue_transaction(begins.id), clients[-1], batches[1:])

    async def _begin(self, block: Transaction, client: Client, batches: Iterable[Sequence[NewEvent]]) -> None:
        """Write something, and leave the rest to others."""
        with suppress(_Abandoned):
            async with block as tx:
                for batch in batches:
                    await tx.write(batch)
                client.trace.note(client.name, f"hands on transaction {tx.id}")
                raise _Abandoned

    async def _finish(self, block: Transaction, client: Client, batches: Iterable[Sequence[NewEvent]]) -> WriteResult:
        async with block as tx:
            for batch in batches:
                await self._write(tx, client, batch)
            if not self._plan.commits:
                raise InvalidTransaction("left without a commit")
            self._call.is_asked = True
        assert tx.result is not None
        return tx.result

    async def _write(self, tx: Transaction, client: Client, batch: Sequence[NewEvent]) -> None:
        if self._plan.cancelling is None:
            await tx.write(batch)
            return
        try:
            with self._plan.cancelling():
                await tx.write(batch)
        except TRANSIENT_ERRORS as error:
            client.trace.note(client.name, f"continues transaction {tx.id} after {error}")
            # A write with an unknown outcome prevents the commit. One that certainly failed is left out.
            if not isinstance(error, OutcomeUnknown):
                client.ledger.leave_out(self._call, batch)
