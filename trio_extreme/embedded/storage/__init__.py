"""The log of a node: records, streams and pages, in memory or in an SQLite file."""

# Pickles of 0.1.0 look for it here.
from trio_extreme.embedded.storage.storage import StorageError

__all__ = ["StorageError"]
