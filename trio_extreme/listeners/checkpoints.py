"""Checkpoint stores: the interface that a listener needs, a store in memory, and one in a JSON file.

A store keeps texts under names. Only listeners interpret a text. It says how far its listener has come and in which
stream, so that a checkpoint of another stream is recognised: `41@people` is event number 41 of stream people, in the
format of a link's data, and `C:1250/P:1250@$all` is a position in the log. Format 2 adds eight hex digits for a
listener's filter, if it has one: `C:1250/P:1250@$all#5d41402a`.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Protocol, Self, TypeVar, TypeVarTuple

import trio

from trio_extreme.errors import CheckpointError, InvalidArgument
from trio_extreme.listeners.file_lock import FileLock
from trio_extreme.model.filters import Filter
from trio_extreme.model.json_errors import line_of
from trio_extreme.model.values import ALL, MAX_NUMBER, Position, utf8_size

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

BEFORE_FIRST = -1
"""The checkpoint of a listener that has found its stream empty: it starts with the first event that is ever written."""

_NUMBER = re.compile(r"-1|[0-9]{1,19}")
_WITH_FILTER = re.compile(r"(C:[^@]*@\$all)(#[0-9a-f]{8})")
_MAX_FILE_SIZE = 64 * 1024 * 1024
_LOCK_TIMEOUT = 2.0
"""Seconds for which another program may keep the file open: on Windows nobody can replace it meanwhile."""
_RETRY_DELAY = 0.02

_held: set[tuple[Hashable, str]] = set()


class DatabaseUnavailable(CheckpointError):
    """The database cannot be used at the moment. A listener waits, and then continues from the stored checkpoint."""


class CheckpointMoved(CheckpointError):
    """The stored checkpoint is not the one that this listener saw last, so its transaction was rolled back."""

    @classmethod
    def of(cls, name: str, store: object) -> Self:
        """Return the error for this checkpoint of a store."""
        return cls(
            f"checkpoint {name!r} in {store} was changed by another listener with the same name, perhaps in another "
            "process; pass standby=True to both, or give each a name= of its own if their handlers differ"
        )


class RunSync(Protocol):
    """Runs a blocking function in a thread and returns its result, as `trio.to_thread.run_sync` does.

    It must wait for the function even if the caller is cancelled: otherwise nobody would know what it did.
    """

    async def __call__(self, sync_fn: Callable[[*Ts], T], /, *args: *Ts) -> T:
        """Wait for the function."""
        ...


async def run_inline(sync_fn: Callable[[*Ts], T], /, *args: *Ts) -> T:
    """Run a blocking function without a thread."""
    await trio.lowlevel.checkpoint()
    return sync_fn(*args)


async def run_blocking(sync_fn: Callable[[*Ts], T], /, *args: *Ts) -> T:
    """Run a blocking function in a thread, or without one under Trio's `MockClock`.

    A task that waits for a thread looks idle to that clock, which would then jump to the next timeout.
    """
    # A program with a mock clock has imported this module. Importing it here would take longer than all of ours.
    testing = sys.modules.get("trio.testing")
    if testing is not None and isinstance(trio.lowlevel.current_clock(), testing.MockClock):
        return await run_inline(sync_fn, *args)
    return await trio.to_thread.run_sync(sync_fn, *args)


class Checkpoints(ABC):
    """A store of checkpoints. It can serve many listeners, each with a name of its own.

    Your own store needs `load` and `store`. `trio_extreme.testing.check_checkpoints` tests whether it does what
    listeners need, and `trio_extreme.checkpoints.run_blocking` runs functions that block.
    """

    @abstractmethod
    async def load(self, name: str) -> str | None:
        """Return the text that was stored last under this name, or None. Raises `CheckpointError` if it is damaged."""

    @abstractmethod
    async def store(self, name: str, checkpoint: str) -> None:
        """Replace what is stored under this name.

        Only the holder of the name calls it. If it is cancelled or fails, either the old or the new checkpoint must
        remain.
        """

    @asynccontextmanager
    async def hold(self, name: str) -> AsyncIterator[None]:
        """Reserve the name, as a listener does while it runs. Raises `CheckpointError` if another listener has it.

        Unless a store overrides this, it knows only the listeners that use this very object.
        """
        claim = (self._identity, name)
        if claim in _held:
            msg = f"checkpoint {name!r} of {self}: another listener runs with it; give each a name= of its own"
            raise CheckpointError(msg)
        _held.add(claim)
        try:
            await trio.lowlevel.checkpoint()
            yield
        finally:
            _held.discard(claim)

    def stand_by(self, name: str) -> AbstractAsyncContextManager[Callable[[], Awaitable[bool]]]:
        """Return the context manager that a listener with `standby=True` uses instead of `hold`.

        Its value is a coroutine function that returns True if it could reserve the name against all processes. The
        listener calls it until it does, and has the name until the block ends. Raises `InvalidArgument` unless a store
        overrides this.
        """
        raise InvalidArgument(
            f"standby=True needs a store that can lock {name!r} against other processes, and {type(self).__name__} "
            "cannot: give it a method stand_by(), or derive it from TransactionalCheckpoints"
        )

    @asynccontextmanager
    async def _stand_by(
        self, name: str, try_lock: Callable[[], Awaitable[bool]] | None = None
    ) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
        """Yield a function that reserves the name in this process and, with `try_lock`, against other processes."""
        claim = (self._identity, name)
        is_ours = False

        async def try_hold() -> bool:
            nonlocal is_ours
            await trio.lowlevel.checkpoint()
            if claim not in _held:
                _held.add(claim)
                try:
                    is_ours = try_lock is None or await try_lock()
                finally:
                    if not is_ours:
                        _held.discard(claim)
            return is_ours

        try:
            yield try_hold
        finally:
            if is_ours:
                _held.discard(claim)

    @property
    def _identity(self) -> Hashable:
        """Equal for two objects that use the same storage."""
        return id(self)


class MemoryCheckpoints(Checkpoints):
    """A store that is lost when the process ends: for tests, and for listeners that always start from the beginning."""

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}

    def __repr__(self) -> str:
        return f"<MemoryCheckpoints of {len(self._texts)} names>"

    async def load(self, name: str) -> str | None:
        """Return the text that was stored last under this name, or None."""
        await trio.lowlevel.checkpoint()
        return self._texts.get(name)

    async def store(self, name: str, checkpoint: str) -> None:
        """Keep this text."""
        # Listeners store after each event and let other tasks run by themselves.
        await trio.lowlevel.checkpoint_if_cancelled()
        self._texts[name] = checkpoint

    def stand_by(self, name: str) -> AbstractAsyncContextManager[Callable[[], Awaitable[bool]]]:
        """Wait for the other listeners that use this object."""
        return self._stand_by(name)


class FileCheckpoints(Checkpoints):
    """A store in a JSON file, `{"people": "41@people"}`, which is created when the first checkpoint is stored.

    What is stored survives a crash and a power failure: each time a new file is written, flushed to the disk, and
    renamed to replace the old one. That takes milliseconds, so with many events give the listener a
    `checkpoint_events`. `run_sync` runs the functions that wait for the disk, by default in a thread.

    Only one process at a time can use a file. If two do, one of them finds out and raises `CheckpointError`, as for a
    damaged file. With `standby=True` the listeners of one process work, and those of the others wait for a lock on an
    empty file next to this one.
    """

    def __init__(self, path: str | os.PathLike[str], *, run_sync: RunSync = run_blocking) -> None:
        self._path = Path(path).absolute()
        self._run_sync = run_sync
        # All names are in one file, so only one of them is stored at a time.
        self._lock = trio.Lock()
        self._holders = 0
        self._file_lock = FileLock(Path(f"{self._path.resolve()}.lock"))
        # The content of the file, known while a listener holds a name.
        self._content: bytes | None = None

    def __repr__(self) -> str:
        return f"<FileCheckpoints {self._path}>"

    @property
    def _identity(self) -> Hashable:
        return self._path.resolve()

    @asynccontextmanager
    async def hold(self, name: str) -> AsyncIterator[None]:
        """Reserve the name. Raises `CheckpointError` if another listener has it, or the file is damaged."""
        async with super().hold(name):
            await self._add_holder(locking=False)
            try:
                yield
            finally:
                self._remove_holder()

    @asynccontextmanager
    async def stand_by(self, name: str) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
        """Yield a function that tries to take the lock of the file, which is one for all of its names."""
        is_holder = False

        async def try_lock() -> bool:
            nonlocal is_holder
            is_holder = await self._add_holder(locking=True)
            return is_holder

        async with self._stand_by(name, try_lock) as try_hold:
            try:
                yield try_hold
            finally:
                if is_holder:
                    self._remove_holder()

    async def _add_holder(self, *, locking: bool) -> bool:
        """Count one more listener. With `locking`, return False instead if another process has the file."""
        async with self._lock:
            try:
                if locking and not await self._run_sync(self._file_lock.try_acquire):
                    return False
                if not self._holders:
                    self._content = await self._access("read", self._read)
                self._parse(self._content)
                self._holders += 1
                return True
            finally:
                if not self._holders:
                    self._file_lock.release()

    def _remove_holder(self) -> None:
        self._holders -= 1
        # A task that has `_lock` may be about to become the next holder.
        if not self._holders and not self._lock.locked():
            self._file_lock.release()

    async def load(self, name: str) -> str | None:
        """Return the text stored last under this name, or None. Raises `CheckpointError` if the file is damaged."""
        return self._parse(await self._access("read", self._read)).get(name)

    async def store(self, name: str, checkpoint: str) -> None:
        """Replace the file. If this is cancelled, the old file or the new one remains."""
        async with self._lock:
            texts = {**self._parse(self._content), name: checkpoint}
            content = json.dumps(texts, ensure_ascii=False, indent=1).encode() + b"\n"
            await self._access("written", self._replace, content)
            self._content = content

    async def _access(self, verb: str, access: Callable[[*Ts], T], *args: *Ts) -> T:
        """Read or write the file. Retry if another program has it open for a moment."""
        deadline = trio.current_time() + _LOCK_TIMEOUT
        while True:
            try:
                return await self._run_sync(access, *args)
            except OSError as error:
                if not isinstance(error, PermissionError) or trio.current_time() >= deadline:
                    msg = (
                        f"{self._path} cannot be {verb} ({error.strerror}): check its disk and permissions, or name "
                        "another file"
                    )
                    raise CheckpointError(msg) from error
            await trio.sleep(_RETRY_DELAY)

    def _parse(self, content: bytes | None) -> dict[str, str]:
        if content is None:
            return {}
        try:
            texts = json.loads(content)
        except json.JSONDecodeError as error:
            raise CheckpointError(
                f"{self._path} is damaged, or not a file of checkpoints: {error.msg} in line {line_of(error)}; repair "
                "it, or name another file"
            ) from None
        except (ValueError, RecursionError):
            texts = None
        if not isinstance(texts, dict) or not all(isinstance(text, str) for text in texts.values()):
            raise CheckpointError(
                f"{self._path} is damaged, or not a file of checkpoints: it must be a JSON object of strings; repair "
                "it, or name another file"
            )
        return texts

    def _read(self) -> bytes | None:
        try:
            if self._path.stat().st_size > _MAX_FILE_SIZE:
                raise CheckpointError(
                    f"{self._path} has more than {_MAX_FILE_SIZE:,} bytes, so it is not a file of checkpoints; name "
                    "another file"
                )
            return self._path.read_bytes()
        except FileNotFoundError:
            return None

    def _replace(self, content: bytes) -> None:
        """Replace the file. A symbolic link stays one, and the new file has the permissions of the old one."""
        if self._read() not in {self._content, content}:
            raise CheckpointError(
                f"{self._path} was changed by another program: only one FileCheckpoints at a time can use a file; "
                "name another file"
            )
        target = self._path.resolve()
        draft = target.with_name(target.name + ".new")
        with draft.open("wb") as file:
            if self._content is not None:
                shutil.copymode(target, draft)
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(target)
        if os.name == "posix":
            # Without this the new name may not survive a power failure. Windows has nothing like it.
            folder = os.open(target.parent, os.O_RDONLY)
            try:
                os.fsync(folder)
            finally:
                os.close(folder)


def check_name(name: str) -> str:
    if not isinstance(name, str) or not name:
        raise InvalidArgument(f"name must be a non-empty string, not {name!r}")
    utf8_size("name", name)
    return name


def to_text(checkpoint: int | Position, stream: str) -> str:
    """Return the text that is stored for an event number or a position."""
    if stream == ALL and isinstance(checkpoint, Position):
        # As a checkpoint, a position just past an event means the same as that event's, which every release can read.
        checkpoint = Position(checkpoint.commit, checkpoint.prepare, checkpoint.inclusive)
    return f"{checkpoint}@{stream}"


def filter_mark(filter: Filter | None) -> str:
    """Return what a listener with this filter adds to its texts."""
    if filter is None:
        return ""
    described = json.dumps([filter.by, sorted(set(filter.prefixes)), filter.regex])
    return f"#{sha256(described.encode()).hexdigest()[:8]}"


def split_mark(text: str) -> tuple[str, str]:
    """Return a stored text without the mark of its filter, and that mark, which is empty if there is none."""
    match = _WITH_FILTER.fullmatch(text)
    return (text, "") if match is None else (match[1], match[2])


def from_text(text: str, stream: str, where: str) -> int | Position:
    """Return the event number or position of a stored text. `where` names the checkpoint in errors."""
    found, _, other = split_mark(text)[0].partition("@")
    if other and other != stream:
        raise CheckpointError(
            f"{where} belongs to a listener to {other!r}, not to {stream!r}: give this listener a name= of its own, or "
            "remove the checkpoint to start from the beginning"
        )
    if other == ALL:
        with suppress(InvalidArgument):
            return Position.parse(found)
    elif other and _NUMBER.fullmatch(found) and int(found) <= MAX_NUMBER:
        return int(found)
    msg = f"{where} is damaged: {text[:80]!r} is no checkpoint; repair it, or remove it to start from the beginning"
    raise CheckpointError(msg)
