"""Counts what a process holds: tasks, descriptors, objects and memory."""

import gc
import re
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import trio

from tests.support.leaks import FILE_DESCRIPTORS, tasks_below

STATUS = Path("/proc/self/status")
ROUNDS = 3
"""One garbage collection can free objects for the next one."""


@dataclass(frozen=True)
class Census:
    """The counts at one moment. Without /proc, descriptors and memory are 0."""

    tasks: Counter[str]
    descriptors: int
    #: By type, those that the collector tracks.
    objects: Counter[str]
    #: All objects and more, in the allocator's own count.
    blocks: int
    resident: int
    peak: int


def take_census() -> Census:
    """Count everything in this process. Call it within Trio."""
    for _ in range(ROUNDS):
        gc.collect()
    root = trio.lowlevel.current_root_task()
    assert root is not None
    return Census(
        tasks=Counter(task.name for task in tasks_below(root)),
        descriptors=count_descriptors(),
        objects=Counter(_name_of(type(found)) for found in gc.get_objects()),
        blocks=sys.getallocatedblocks(),
        resident=memory("VmRSS"),
        peak=memory("VmHWM"),
    )


def _name_of(kind: type) -> str:
    # One copy for all censuses, or the first would be in the second.
    return sys.intern(f"{kind.__module__}.{kind.__qualname__}")


def count_descriptors() -> int:
    """The descriptors this process has open, the one that lists them left out."""
    return len(list(FILE_DESCRIPTORS.iterdir())) - 1 if FILE_DESCRIPTORS.exists() else 0


def memory(name: str) -> int:
    """Return a figure of memory in bytes, by Linux's names: VmRSS is resident, VmHWM the peak."""
    if not STATUS.exists():
        return 0
    match = re.search(rf"{name}:\s+(\d+) kB", STATUS.read_text())
    assert match is not None
    return int(match[1]) * 1024
