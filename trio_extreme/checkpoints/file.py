"""Checkpoints in a JSON file."""

import json
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from trio_extreme.checkpoints.base import Checkpoints
from trio_extreme.checkpoints.cross_run_lock import lock_across_runs
from trio_extreme.checkpoints.file_lock import FileLock
from trio_extreme.checkpoints.threads import RunSync, run_blocking
from trio_extreme.errors import CheckpointError
from trio_extreme.model.json_errors import line_of
from trio_extreme.net.cleanup import defers_ctrl_c

_MAX_FILE_SIZE = 64 * 1024 * 1024
_LOCK_TIMEOUT = 2.0
"""Seconds for which another program may keep the file open: on Windows nobody can replace it meanwhile."""
_RETRY_DELAY = 0.02


class FileCheckpoints(Checkpoints):
    """A checkpoint store in a JSON file, such as `{"people": "41@people"}`.

    The file is created when the first checkpoint is stored. Stored checkpoints survive a crash and a power failure:
    each update writes a new file, flushes it to disk, and renames it over the old file. An update takes milliseconds,
    so set the listener's `checkpoint_events` if there are many events. `run_sync` runs the blocking file operations, by
    default in a thread.

    Only one process at a time can use a file. If two processes use the same file, one of them detects the conflict and
    raises `CheckpointError`. A damaged file also raises `CheckpointError`. With `standby=True`, the listeners of one
    process are active. The listeners of other processes wait for a lock on an empty file next to the JSON file.
    """

    def __init__(self, path: str | os.PathLike[str], *, run_sync: RunSync = run_blocking) -> None:
        self._path = Path(path).absolute()
        self._run_sync = run_sync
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
        """Reserve `name` for the duration of the block.

        Raises `CheckpointError` if another listener has reserved the name, or if the file is damaged.
        """
        async with super().hold(name):
            await self._add_holder(locking=False)
            try:
                yield
            finally:
                await self._remove_holder()  # noqa: ASYNC102 - it shields itself

    @asynccontextmanager
    async def stand_by(self, name: str) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
        """Yield a function that tries to acquire the file's lock. One lock covers all names in the file."""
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
                    await self._remove_holder()  # noqa: ASYNC102 - it shields itself

    async def _add_holder(self, *, locking: bool) -> bool:
        """Count one more listener. With `locking`, return False instead if another process has the file."""
        async with lock_across_runs(self):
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

    @defers_ctrl_c
    async def _remove_holder(self) -> None:
        with trio.CancelScope(shield=True):
            async with lock_across_runs(self):
                self._holders -= 1
                if not self._holders:
                    self._file_lock.release()

    async def load(self, name: str) -> str | None:
        """Return the checkpoint text last stored under `name`, or None.

        Raises `CheckpointError` if the file is damaged.
        """
        return self._parse(await self._access("read", self._read)).get(name)

    async def _load_all(self, name: str) -> dict[str, str]:  # noqa: ARG002 - one file has all
        return self._parse(await self._access("read", self._read))

    async def store(self, name: str, checkpoint: str) -> None:
        """Store `checkpoint` under `name` by replacing the file.

        If the call is cancelled, either the old or the new file remains.
        """
        # All names are in one file, so only one of them is stored at a time.
        async with lock_across_runs(self):
            texts = {**self._parse(self._content), name: checkpoint}
            content = json.dumps(texts, ensure_ascii=False, indent=1).encode() + b"\n"
            await self._access("written", self._replace, content)
            self._content = content

    async def _access[*Ts, T](self, verb: str, access: Callable[[*Ts], T], *args: *Ts) -> T:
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
        except ValueError, RecursionError:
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
