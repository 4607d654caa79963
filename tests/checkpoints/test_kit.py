"""`check_checkpoints` for transactional stores and for replicas."""

from contextlib import asynccontextmanager, nullcontext
from functools import partial

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen, running
from trio_extreme import Checkpoints, InvalidArgument
from trio_extreme.checkpoints import TransactionalCheckpoints
from trio_extreme.testing import check_checkpoints


class DictStore(Checkpoints):
    def __init__(self, texts):
        self.texts = texts

    async def load(self, name):
        return self.texts.get(name)

    async def store(self, name, checkpoint):
        self.texts[name] = checkpoint


class DictTransactions(TransactionalCheckpoints):
    """A transaction is a dictionary of changes."""

    def __init__(self, texts, lock, fault):
        self._texts, self._lock, self._fault = texts, lock, fault

    async def load(self, name):
        return self._texts.get(name)

    @asynccontextmanager
    async def begin(self, name):
        changes = self._texts if self._fault == "no rollback" else {}
        async with nullcontext() if self._fault == "no lock" else self._lock:
            try:
                yield changes
            except trio.Cancelled:
                if self._fault == "commits when cancelled":
                    self._texts.update(changes)
                raise
            except Exception:
                if self._fault != "swallows":
                    raise
            else:
                self._texts.update(changes)

    async def replace(self, db, name, checkpoint):
        old = self._texts.get(name)
        db[name] = checkpoint
        return old

    def transaction(self, name, old, new):
        return super().transaction(name, self._texts.get(name) if self._fault == "moves from anywhere" else old, new)


@pytest.mark.parametrize(
    ("fault", "complaint"),
    [
        (None, None),
        ("no rollback", "after an exception"),
        ("commits when cancelled", "after a cancellation"),
        ("swallows", "swallowed an exception"),
        ("moves from anywhere", "a transaction moved the checkpoint from None"),
        ("no lock", "an event would count twice"),
    ],
)
async def test_the_check_reports_faulty_transactions(fault, complaint, autojump_clock):
    with nullcontext() if fault is None else pytest.raises(AssertionError, match=complaint):
        await check_checkpoints(partial(DictTransactions, {}, trio.Lock(), fault), replicas=True)


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_replicas_with_only_load_and_store_both_handle_every_event(conn, seen):
    await check_checkpoints(partial(DictStore, {}))
    with pytest.raises(AssertionError, match=r"both handle every event: the store has no stand_by\(\)"):
        await check_checkpoints(partial(DictStore, {}), replicas=True)
    texts = {}
    first, second = (listen(conn, seen, checkpoints=DictStore(texts)) for _ in range(2))
    async with running(first), running(second):
        await conn.append("people", new_events(2))
        assert sorted(await seen.wait_for(4)) == [0, 0, 1, 1]


async def test_the_check_reports_a_lock_that_both_replicas_get(autojump_clock):
    class Generous(DictStore):
        def stand_by(self, name):
            async def try_hold():
                return True

            return nullcontext(try_hold)

    with pytest.raises(AssertionError, match="both got the name"):
        await check_checkpoints(partial(Generous, {}), replicas=True)
    with pytest.raises(InvalidArgument, match="replicas=True needs two stores on the same data"):
        await check_checkpoints(partial(Generous, {}), replicas=True, lasting=False)
