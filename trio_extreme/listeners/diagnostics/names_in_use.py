"""Knows which checkpoints this program uses, so that `renames.py` does not suspect them.

A name is in use while a listener runs with it, from the creation of a listener until its start on the same connection,
and for as long as the store object lasts that a listener was given. Only calls of the program change the answer. It
does not depend on which listeners the garbage collector has freed.
"""

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from threading import Lock
from weakref import WeakKeyDictionary, finalize

from trio_extreme.checkpoints.driver_store import DriverStore, storage_of
from trio_extreme.checkpoints.file import FileCheckpoints
from trio_extreme.checkpoints.sql.store import SqlCheckpoints
from trio_extreme.model.values import as_str

type _Use = tuple[str, object]
"""A name and its store."""

_lock = Lock()
_running: dict[NameUse, _Use] = {}
_awaited: WeakKeyDictionary[object, dict[Hashable, _Use]] = WeakKeyDictionary()
"""The uses that have yet to start, by the engine of their connection."""
_by_store: dict[int, set[str]] = {}
"""By the id of a store, because a subclass may not be hashable."""


class NameUse:
    """One listener's use of its name in its store."""

    def __init__(self, name: str, store: object, engine: object) -> None:
        self._use = as_str(name), store
        self._engine = engine
        self._key = as_str(name), None if isinstance(store, DriverStore) else storage_of(store)
        self.expect_start()
        # A `MemoryCheckpoints` is the storage itself, and so outlasts a deploy in a test.
        if isinstance(store, SqlCheckpoints | FileCheckpoints):
            with _lock:
                if id(store) not in _by_store:
                    finalize(store, _by_store.pop, id(store))
                _by_store.setdefault(id(store), set()).add(as_str(name))

    def expect_start(self) -> None:
        with _lock:
            _awaited.setdefault(self._engine, {})[self._key] = self._use

    @contextmanager
    def running(self) -> Iterator[None]:
        with _lock:
            _running[self] = self._use
            _awaited.get(self._engine, {}).pop(self._key, None)
        try:
            yield
        finally:
            with _lock:
                del _running[self]

    def find_unused(self, names: set[str]) -> set[str]:
        """Return those names in this listener's store that the program does not use."""
        name, own = self._use
        with _lock:
            uses = [*_running.values(), *_awaited.get(self._engine, {}).values()]
            names = names - {name, *_by_store.get(id(own), ())}
        return names - {other for other, store in uses if other in names and _may_share_table(store, own)}


def _may_share_table(one: object, other: object) -> bool:
    # Stores of different kinds, or with different logins, can reach the same database.
    is_sql = isinstance(one, SqlCheckpoints) and isinstance(other, SqlCheckpoints)
    has_driver = isinstance(one, DriverStore) or isinstance(other, DriverStore)
    return (is_sql and has_driver) or storage_of(one) == storage_of(other)
