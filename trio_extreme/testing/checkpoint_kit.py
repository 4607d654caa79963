"""A check for your own store of checkpoints."""

from __future__ import annotations

from collections.abc import Callable

import trio

from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.checkpoints import Checkpoints

_OLD, _NEW = "41@people", "C:9223372036854775807/P:9223372036854775807+@$all"
_NAMES = ("people", "People", "people ", "$ce-orders/ж", "n" * 200)


async def check_checkpoints(make: Callable[[], Checkpoints], *, lasting: bool = True) -> None:
    """Check that a checkpoint store is safe for listeners. Raises `AssertionError` with the reason if not.

    `make` returns the store, which is empty at first. Each later call returns a new object with the same stored data,
    as another process would have it. Give `lasting=False` for a store in memory; then `make` is called once. A store
    that blocks should call `trio_extreme.checkpoints.run_blocking`, which needs no thread under a mock clock.
    """
    store = make()
    await _check_names(store)
    await _check_cancelling(store)
    await _check_tasks(store)
    await _check_holding(store)
    if lasting:
        await _check_lasting(make())


async def _check_names(store: Checkpoints) -> None:  # noqa: ASYNC910 - there are some
    for name in _NAMES:
        assert await store.load(name) is None, f"{name!r} has a checkpoint, although none was stored"
        async with store.hold(name):
            await _store(store, name, _OLD)
            await _store(store, name, _NEW)
            await _store(store, name, f"7@{name}")
    for name in _NAMES:
        found = await store.load(name)
        assert found == f"7@{name}", f"{name!r} has the checkpoint {found!r} and not '7@{name}', which was stored last"


async def _store(store: Checkpoints, name: str, text: str) -> None:
    await store.store(name, text)
    found = await store.load(name)
    assert found == text, f"{name!r} has the checkpoint {found!r} and not {text!r}, which was stored last"


async def _check_cancelling(store: Checkpoints) -> None:
    """Cancel `store` before it begins, then a little later each time."""
    async with store.hold("cancelled"):
        await _store(store, "cancelled", _OLD)
        for step in range(8):
            with trio.move_on_after(step / 5_000):
                await store.store("cancelled", _NEW)
            found = await store.load("cancelled")
            assert found in (_OLD, _NEW), (
                f"after a cancelled store() the checkpoint is {found!r}, neither the old nor the new one"
            )
            await _store(store, "cancelled", _OLD)


async def _check_tasks(store: Checkpoints) -> None:
    """Store checkpoints of several listeners at the same time."""
    async with trio.open_nursery() as nursery:
        for name in ("one", "two", "three"):
            nursery.start_soon(_count, store, name)
    for name in ("one", "two", "three"):
        found = await store.load(name)
        assert found == f"4@{name}", (
            f"{name!r} has the checkpoint {found!r}: names that are stored at once overwrite each other"
        )


async def _count(store: Checkpoints, name: str) -> None:
    async with store.hold(name):
        for number in range(5):
            await store.store(name, f"{number}@{name}")


async def _check_holding(store: Checkpoints) -> None:
    async with store.hold("held"):
        try:
            async with store.hold("held"):
                msg = "hold() succeeded twice for one name: two listeners could run with the same checkpoint"
                raise AssertionError(msg)
        except CheckpointError:
            pass
    async with store.hold("held"):
        pass


async def _check_lasting(store: Checkpoints) -> None:  # noqa: ASYNC910 - there are some
    for name in _NAMES:
        found = await store.load(name)
        assert found == f"7@{name}", (
            f"a new store has the checkpoint {found!r} for {name!r} and not the stored '7@{name}'"
        )
