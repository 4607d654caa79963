import os

import pytest

from tests.embedded.storage.persisting import running_node
from tests.support.systems import WINDOWS, needs_movable_files
from trio_extreme.embedded import StorageError
from trio_extreme.embedded.storage import lock


def assert_held(path, owner):
    with pytest.raises(StorageError, match=f"is in use by another node{owner}: "), lock.locked(path):
        pass


def test_an_interrupted_attempt_releases_the_lock(path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(lock, "is_same_file", interrupt)
    with pytest.raises(KeyboardInterrupt), lock.locked(path):
        pass
    monkeypatch.undo()
    with lock.locked(path):
        pass
    assert not list(path.parent.iterdir())


@pytest.mark.slow
def test_the_lock_of_a_killed_process_is_taken_over(path):
    with running_node(path) as (process, _):
        # On Windows, the Python of a virtual environment starts the real one as a child.
        assert_held(path, r", process \d+" if WINDOWS else f", process {process.pid}")
    assert path.with_suffix(".db.lock").exists()
    with lock.locked(path):
        assert_held(path, f", process {os.getpid()}")


def test_an_unknown_owner_is_not_named(path):
    with lock.locked(path):
        path.with_suffix(".db.lock").write_bytes(b"")
        assert_held(path, "")


@needs_movable_files
def test_a_lock_file_that_is_deleted_between_opening_and_locking_is_created_again(path, monkeypatch):
    def delete_and_lock(descriptor):
        monkeypatch.undo()
        path.with_suffix(".db.lock").unlink()
        lock._lock(descriptor)

    monkeypatch.setattr(lock, "_lock", delete_and_lock)
    with lock.locked(path):
        assert_held(path, f", process {os.getpid()}")
