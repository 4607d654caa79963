"""The names for writing a checkpoint store, under the import path that the documents teach."""

from __future__ import annotations

from trio_extreme.listeners.checkpoints import (
    CheckpointMoved,
    Checkpoints,
    DatabaseUnavailable,
    MemoryCheckpoints,
    RunSync,
    run_blocking,
    run_inline,
)
from trio_extreme.listeners.transactional_checkpoints import TransactionalCheckpoints

__all__ = [
    "CheckpointMoved",
    "Checkpoints",
    "DatabaseUnavailable",
    "MemoryCheckpoints",
    "RunSync",
    "TransactionalCheckpoints",
    "run_blocking",
    "run_inline",
]
