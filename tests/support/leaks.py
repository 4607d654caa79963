"""The check, at the end of every test, that no task of this library and no socket is left."""

from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

FILE_DESCRIPTORS = Path("/proc/self/fd")


def run_watched(test, **options):
    """Like `trio.run`, but fail if a task or a socket is left."""
    before = open_sockets()
    trio.run(partial(run_and_count_tasks, test), **options)
    left = open_sockets() - before
    assert not left, f"sockets are still open: {left}"


async def run_and_count_tasks(test):
    await test()
    root = trio.lowlevel.current_root_task()
    assert root is not None
    left = [task.name for task in tasks_below(root) if task.name.startswith("trio_extreme")]
    assert not left, f"tasks are still running: {left}"


def tasks_below(task):
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield child
            yield from tasks_below(child)


def sockets_to(port):
    """Return those of `open_sockets` that are connected to this port of IPv4."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return open_sockets() & {f"socket:[{row[9]}]" for row in rows if row[2].endswith(f":{port:04X}")}


def open_sockets():
    """Return the open sockets of this process, or none on systems without /proc."""
    if not FILE_DESCRIPTORS.exists():
        return set()
    targets = []
    for path in FILE_DESCRIPTORS.iterdir():
        # The listing's own descriptor is gone by now, and other threads may close theirs at any time.
        with suppress(FileNotFoundError):
            targets.append(str(path.readlink()))
    return {target for target in targets if target.startswith("socket:")}
