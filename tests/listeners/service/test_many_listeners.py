"""A block with a listener for each of many tenants."""

from dataclasses import dataclass

import pytest

from trio_extreme import InvalidArgument, Listener, MemoryCheckpoints, PostgresCheckpoints, run_listeners


async def handle(*_):
    pass


class Storage:
    """Counts how often it is compared."""

    comparisons = 0

    def __hash__(self):
        return id(self)

    def __eq__(self, other):
        Storage.comparisons += 1
        return self is other


class Store(MemoryCheckpoints):
    def __init__(self):
        super().__init__()
        self._storage = Storage()

    @property
    def _identity(self):
        return self._storage


async def test_the_start_does_not_compare_each_pair_of_listeners(autojump_clock, event_store_connection):
    listeners = [Listener(event_store_connection, "people", handle, checkpoints=Store()) for _ in range(100)]
    Storage.comparisons = 0
    async with run_listeners(*listeners) as running:
        assert running.is_ready
    assert Storage.comparisons <= len(listeners)


async def test_a_shared_checkpoint_is_found_behind_a_dsn_function_that_cannot_be_hashed(event_store_connection):
    @dataclass
    class Vault:
        def __call__(self):
            return "dbname=shop"

    vault = Vault()
    first, second = (
        Listener(event_store_connection, "people", handle, checkpoints=PostgresCheckpoints(vault)) for _ in range(2)
    )
    with pytest.raises(InvalidArgument, match="two listeners have the name 'people' and the same store"):
        async with run_listeners(first, second):
            pass
