"""A check for your own store of checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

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
