"""A check for your own store of checkpoints."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import trio

from trio_extreme.checkpoints.base import CheckpointMoved, Checkpoints
from trio_extreme.checkpoints.transactional import RollBack, TransactionalCheckpoints
from trio_extreme.errors import CheckpointError, InvalidArgument

_OLD, _NEW = "41@people", "C:9223372036854775807/P:9223372036854775807+@$all"
_NAMES = ("people", "People", "people ", "$ce-orders/ж", "n" * 200)

_OVERLAP = 0.3
"""Seconds for which a transaction stays open while another one tries to get past it."""
_TAKEOVER_TIME = 10.0


async def check_checkpoints(make: Callable[[], Checkpoints], *, lasting: bool = True, replicas: bool = False) -> None:
    """Check that a checkpoint store is safe for listeners. Raises `AssertionError` with the reason if not.

    `make` returns the store, which is empty at first. Each later call returns a new object with the same stored data,
    as another process would have it. Give `lasting=False` for a store in memory; then `make` is called once. A store
    that blocks should call `trio_extreme.checkpoints.run_blocking`, which needs no thread under a mock clock.

    The transactions of a `TransactionalCheckpoints` are checked too. With `replicas=True` it checks that two objects on
    the same data never both handle an event: a transactional store must let only one of them move a checkpoint, and any
    other must lock the name in `stand_by`.
    """
    if replicas and not lasting:
        raise InvalidArgument("replicas=True needs two stores on the same data, so leave out lasting=False")
    store = make()
    for name in _NAMES:
        assert await store.load(name) is None, f"{name!r} has a checkpoint, although none was stored"
        async with store.hold(name):
            for text in (_OLD, _NEW, f"7@{name}"):
                await store.store(name, text)
                await _expect(store, name, text)
    for name in _NAMES:
        await _expect(store, name, f"7@{name}")
    await _check_cancellation(store)
    await _check_concurrency(store)
    if isinstance(store, TransactionalCheckpoints):
        await _check_transactions(store)
    if replicas:
        await _check_replicas(store, make())
    if lasting:
        store = make()
        for name in _NAMES:
            await _expect(store, name, f"7@{name}", ": a new store has lost it")


async def _expect(store: Checkpoints, name: str, text: str, hint: str = "") -> None:
    found = await store.load(name)
    assert found == text, f"{name!r} has the checkpoint {found!r} and not {text!r}, which was stored last{hint}"


async def _check_cancellation(store: Checkpoints) -> None:
    """Cancel `store` before it begins, then a little later each time."""
    async with store.hold("cancelled"):
        await store.store("cancelled", _OLD)
        for step in range(8):
            with trio.move_on_after(step / 5_000):
                await store.store("cancelled", _NEW)
            found = await store.load("cancelled")
            assert found in (_OLD, _NEW), f"a cancelled store() left {found!r}, neither the old nor the new checkpoint"
            await store.store("cancelled", _OLD)
            await _expect(store, "cancelled", _OLD)


async def _check_concurrency(store: Checkpoints) -> None:
    """Check that listeners with different names can run at the same time, and those with the same name cannot."""

    async def count(name: str) -> None:
        async with store.hold(name):
            for number in range(5):
                await store.store(name, f"{number}@{name}")

    async with trio.open_nursery() as nursery:
        for name in ("one", "two", "three"):
            nursery.start_soon(count, name)
    for name in ("one", "two", "three"):
        await _expect(store, name, f"4@{name}", ": names that are stored at once overwrite each other")
    async with store.hold("held"):
        with suppress(CheckpointError):
            async with store.hold("held"):
                msg = "hold() succeeded twice for one name: two listeners could run with the same checkpoint"
                raise AssertionError(msg)
    async with store.hold("held"):
        pass


async def _check_transactions(store: TransactionalCheckpoints[Any]) -> None:
    """Check commits and rollbacks. A second checkpoint stands in for the changes of a handler."""

    async def expect(text: str, after: str) -> None:
        found = await store.load("moved"), await store.load("work")
        assert found == (text, text), f"after {after}, checkpoint and changes are {found}, and not both {text!r}"

    async with store.hold("moved"):
        for old, new in ((None, _NEW), (_NEW, _OLD)):
            async with store.transaction("moved", old, new) as db:
                found = await store.replace(db, "work", new)
            assert found == old, f"replace() returned {found!r} and not {old!r}, which was stored before"
            await expect(new, "a commit")
        with suppress(RollBack):
            async with store.transaction("moved", _OLD, _NEW) as db:
                await store.replace(db, "work", _NEW)
                raise RollBack
            raise AssertionError("begin() swallowed an exception: it must roll back and let it through")
        await expect(_OLD, "an exception")
        with trio.CancelScope() as scope:
            async with store.transaction("moved", _OLD, _NEW) as db:
                await store.replace(db, "work", _NEW)
                scope.cancel()
                await trio.lowlevel.checkpoint()
        await expect(_OLD, "a cancellation")
        for stale in (None, _NEW):
            with suppress(CheckpointMoved):
                async with store.transaction("moved", stale, _NEW) as db:
                    await store.replace(db, "work", _NEW)
                raise AssertionError(f"a transaction moved the checkpoint from {stale!r}, although {_OLD!r} was stored")
            await expect(_OLD, "CheckpointMoved")


async def _check_replicas(first: Checkpoints, second: Checkpoints) -> None:
    is_transactional = isinstance(first, TransactionalCheckpoints)
    if isinstance(first, TransactionalCheckpoints) and isinstance(second, TransactionalCheckpoints):
        # The first time there is no row that could be locked.
        await _check_race(first, second, None)
        await _check_race(first, second, _NEW)
    try:
        waiting = second.stand_by("replicas")
    except InvalidArgument:
        raise AssertionError("two replicas would both handle every event: the store has no stand_by()") from None
    async with waiting as try_second:
        async with first.stand_by("replicas") as try_first:
            assert await try_first(), "stand_by() did not get a name that nobody holds"
            await first.store("replicas", _OLD)
            await _expect(second, "replicas", _OLD, ": a waiting replica does not see what the working one stores")
            has_name = await try_second()
            assert is_transactional or not has_name, "two replicas would both handle every event: both got the name"
        deadline = trio.current_time() + _TAKEOVER_TIME
        while not has_name and trio.current_time() < deadline:
            await trio.sleep(0.05)
            has_name = await try_second()
        assert has_name, "stand_by() did not get a name that the other replica has released"
        await second.store("replicas", _NEW)
        await _expect(first, "replicas", _NEW)


async def _check_race(
    first: TransactionalCheckpoints[Any], second: TransactionalCheckpoints[Any], old: str | None
) -> None:
    """Check that of two transactions that overlap, the second fails or sees the checkpoint of the first."""
    found: list[str | None] = []

    async def replace_too() -> None:
        # A unique key or a serialization failure keeps the replicas apart too.
        with suppress(Exception):
            async with second.begin("race") as db:
                seen = await second.replace(db, "race", _NEW)
            found.append(seen)

    if old is not None:
        async with first.begin("race") as db:
            await first.replace(db, "race", old)
    async with trio.open_nursery() as nursery, first.begin("race") as db:
        await first.replace(db, "race", _OLD)
        nursery.start_soon(replace_too)
        await trio.sleep(_OVERLAP)
    assert found in ([], [_OLD]), (
        f"two replicas both moved the checkpoint from {old!r}, so an event would count twice: replace() must lock it"
    )
