"""Workloads that change streams. Each uses one stream, and ends by itself."""

from contextlib import suppress

import trio

from tests.simulation.client import REFUSALS, TRANSIENT_ERRORS, Client
from tests.simulation.transactions import TransactionPlan, transact
from tests.simulation.workloads import Context, Repeating, Workload
from trio_extreme import ANY, NO_STREAM, STREAM_EXISTS, ConnectionClosed, NewEvent, StreamDeleted, WrongExpectedVersion


class SoleWriter(Workload):
    """The only writer of its stream, with an expected version for each append.

    It repeats each append with the same events and version until it succeeds, so `WrongExpectedVersion` is always a
    bug.
    """

    def __init__(self, context: Context, stream: str, appends: int) -> None:
        super().__init__(context, stream)
        self._appends = appends

    async def run(self) -> None:
        last = int(NO_STREAM)
        for _ in range(self._appends):
            events = self.events()
            written = None
            while written is None:
                written = await self._append(events, last)
            last = written
            await self.pause()

    async def _append(self, events: list[NewEvent], last: int) -> int | None:
        try:
            with self.maybe_cancelled():
                result = await self.client.append(self.stream, events, last)
                return result.last
        except WrongExpectedVersion as error:
            self.problem(f"is the only one, and was told: {error}")
            raise
        except TRANSIENT_ERRORS:
            pass
        await trio.sleep(self.random.uniform(0, 0.5))
        return None


class Contender(Repeating):
    """One of several writers of a stream, with every kind of expected version. It does not repeat an append."""

    _guess = int(NO_STREAM)

    async def step(self) -> None:
        events, expected = self.events(), self._expected()
        try:
            result = await self.client.append(self.stream, events, expected)
            self._guess = result.last
        except WrongExpectedVersion as error:
            self._guess = self._guess + 1 if error.actual is None else error.actual
            # The steps that replace this append find the number on every server.
            is_replaced = not events and expected == NO_STREAM
            if (error.actual is None) is (is_replaced or self.context.node.store.version.says_current_version):
                self.problem(f"was told: {error}, which is not what this server says")
            raise

    def _expected(self) -> int:
        return self.random.choice((ANY, ANY, ANY, NO_STREAM, STREAM_EXISTS, self._guess, self._guess, self._guess))


class ConcurrentAppends(Workload):
    """Many appends at once."""

    def __init__(self, context: Context, stream: str, size: int) -> None:
        super().__init__(context, stream)
        self._size = size

    async def run(self) -> None:
        await self.pause()
        async with trio.open_nursery() as nursery:
            for _ in range(self._size):
                nursery.start_soon(self._append)

    async def _append(self) -> None:
        with suppress(*TRANSIENT_ERRORS, *REFUSALS), self.maybe_cancelled():
            await self.client.append(self.stream, self.events(1), self.random.choice((ANY, STREAM_EXISTS)))


class Pipeline(Workload):
    """Appends one after another without waiting, each with the number that the one before will have.

    That they arrive in order is all that makes them succeed; where one fails, all that follow do.
    """

    async def run(self) -> None:
        for _ in range(5):
            with suppress(*TRANSIENT_ERRORS, *REFUSALS):
                last = await self.client.last_number(self.stream)
                await self._burst(NO_STREAM if last is None else last)
            await self.pause()

    async def _burst(self, last: int) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(last, last + self.random.randint(2, 8)):
                # Each request is sent or queued before the next one starts.
                await nursery.start(self._append, number)

    async def _append(self, number: int, *, task_status: trio.TaskStatus[None]) -> None:
        task_status.started()
        with suppress(*TRANSIENT_ERRORS, *REFUSALS), self.maybe_cancelled():
            await self.client.append(self.stream, self.events(1), number)


class TransactionWriter(Repeating):
    """Writes in explicit transactions. Some are abandoned, and some are continued by other clients."""

    _guess = int(NO_STREAM)

    async def step(self) -> None:
        batches = [self.events() for _ in range(self.random.randint(0, 3))]
        expected = self.random.choice((ANY, ANY, NO_STREAM, self._guess, self._guess))
        try:
            result = await transact(self.stream, batches, expected, self._plan())
            self._guess = result.last
        except WrongExpectedVersion:
            # No server reports the current version for a transaction.
            last = await self.client.last_number(self.stream)  # noqa: ASYNC120 - the caller ignores the error
            self._guess = NO_STREAM if last is None else last
            raise

    def _plan(self) -> TransactionPlan:
        clients = [client for client in self.context.clients if not client.settings.grpc]
        others = [self.random.choice(clients) for _ in range(self.random.choice((0, 0, 0, 1, 2)))]
        return TransactionPlan(
            clients=[self.client, *others],
            commits=self.random.random() < 0.8,
            cancelling=self.maybe_cancelled if self.random.random() < 0.5 else None,
        )


class SoftDeleter(Repeating):
    """Soft-deletes its stream now and then, and appends to it again."""

    async def step(self) -> None:
        if self.random.random() < 0.4:
            await self.client.delete(self.stream)
        else:
            expected = self.random.choice((ANY, NO_STREAM, NO_STREAM, STREAM_EXISTS))
            await self.client.append(self.stream, self.events(), expected)


class Lease(Workload):
    """Creates its stream with NO_STREAM again and again, while a second connection soft-deletes it.

    One connection keeps the changes of a stream in order. So only another can delete the stream between two attempts of
    an append, which makes NO_STREAM true again.
    """

    async def run(self) -> None:
        async with self.context.open_client(self.random) as other:
            for _ in range(8):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._release, other, self.random.uniform(0, 1))
                    with suppress(*TRANSIENT_ERRORS, *REFUSALS):
                        await self.client.append(self.stream, self.events(1), NO_STREAM)

    async def _release(self, client: Client, after: float) -> None:
        await trio.sleep(after)
        with suppress(*TRANSIENT_ERRORS):
            await client.delete(self.stream)


class Truncator(Workload):
    """Truncates its stream now and then, by appending to its metadata stream."""

    async def run(self) -> None:
        for _ in range(4):
            await self.pause()
            with suppress(*TRANSIENT_ERRORS, *REFUSALS), self.maybe_cancelled():
                await self.client.append(f"$${self.stream}", [self._metadata()], ANY)

    def _metadata(self) -> NewEvent:
        last = self.context.node.store.last_number(self.stream)
        bound = max(0, last - self.random.randrange(8))
        return NewEvent.json("$metadata", {"$tb": bound}, id=self.new_id())


class HardDeleter(Workload):
    """Hard-deletes its stream after a while, and retries until the outcome is known."""

    async def run(self) -> None:
        await trio.sleep(self.random.uniform(0, self.context.calm_at))
        while True:
            try:
                await self.client.delete(self.stream, hard=True)
            except StreamDeleted:
                return
            except TRANSIENT_ERRORS:
                await trio.sleep(0.5)
            else:
                return


class EmptyAppender(Repeating):
    """Appends no events, over TCP also in transactions, whatever has happened to its stream."""

    async def step(self) -> None:
        expected = self.random.choice((ANY, NO_STREAM))
        was_deleted = self.context.oracle.is_hard_deleted(self.stream) and self.context.oracle.is_durable
        if not self.client.settings.grpc and self.random.random() < 0.3:
            await transact(self.stream, [], expected, TransactionPlan([self.client], commits=True, cancelling=None))
        else:
            await self.client.append(self.stream, [], expected)
        if was_deleted:
            self.problem("succeeded after the hard delete")

    async def pause(self) -> None:
        if not self.is_calm:
            await trio.sleep(self.random.uniform(0, 2 * self.context.calm_at / self._times))


class Churner(Workload):
    """Writes to a stream that keeps only its last event, so that scavenges leave runs of missing events in the log.

    Between them are events that stay, in a second stream of the same category. The first event is one of these, because
    a client cannot notice every cut of an index that begins with a run (docs/guides/secondary-indexes.md).
    """

    async def run(self) -> None:
        kept = f"{self.stream}-kept"
        await self._insist(kept, self._small(1))
        await self._insist(f"$${self.stream}", [NewEvent.json("$metadata", {"$maxCount": 1}, id=self.new_id())])
        while not self.is_calm:
            stream, count = (kept, 1) if self.random.random() < 0.3 else (self.stream, self.random.choice((1, 1, 4)))
            with suppress(*TRANSIENT_ERRORS):
                await self.client.append(stream, self._small(count))
            await trio.sleep(self.random.uniform(0, self.context.calm_at / 10))

    def _small(self, count: int) -> list[NewEvent]:
        return [NewEvent("happened", id=self.new_id()) for _ in range(count)]

    async def _insist(self, stream: str, events: list[NewEvent]) -> None:
        while True:
            with suppress(*TRANSIENT_ERRORS):
                await self.client.append(stream, events, NO_STREAM)
                return
            await trio.sleep(0.5)


class Linker(Repeating):
    """Appends links to events of other streams."""

    async def step(self) -> None:
        target = self.random.choice(("sole", "shared", "doomed"))
        number = self.random.randrange(len(self.context.oracle.records(target)) + 1)
        await self.client.append(self.stream, [NewEvent("$>", f"{number}@{target}".encode(), id=self.new_id())])


class ShortConnection(Workload):
    """Opens a connection of its own, appends with many tasks at once, and leaves in the middle of it.

    It leaves one way or another, and the tasks outlive the connection.
    """

    async def run(self) -> None:
        await self.pause()
        async with trio.open_nursery() as nursery:
            with trio.move_on_after(self.random.uniform(0, 6)), suppress(_Leaves):
                async with self.context.open_client(self.random) as client:
                    for _ in range(self.random.randint(1, 12)):
                        nursery.start_soon(self._append, client)
                    await trio.sleep(self.random.choice((0, 0, 0.01, 0.5)))
                    if self.random.random() < 0.5:
                        raise _Leaves

    async def _append(self, client: Client) -> None:
        with suppress(*TRANSIENT_ERRORS, *REFUSALS, ConnectionClosed):
            await client.append(self.stream, self.events(), self.random.choice((ANY, NO_STREAM, STREAM_EXISTS)))


class _Leaves(Exception):
    """Leaves a connection's block with an error."""


class LastAppend(Workload):
    """Appends a last event, which shows whether each consumer still receives events."""

    async def run(self) -> None:
        await self.client.append(self.stream, self.events(1))
