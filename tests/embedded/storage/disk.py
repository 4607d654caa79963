"""A layer between SQLite and the disk: it shows what a crash at any moment leaves, and can be full.

SQLite calls its "VFS" for every operation on a file (https://sqlite.org/vfs.html). `Disk` registers a copy of the usual
one, in which writing, truncating and syncing go through Python.
"""

import _sqlite3
import ctypes
from contextlib import contextmanager
from ctypes import CFUNCTYPE, POINTER, Structure, c_char_p, c_int, c_int64, c_void_p
from pathlib import Path

FULL = 13
"""SQLITE_FULL."""

Open = CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p, c_int, c_void_p)
Write = CFUNCTYPE(c_int, c_void_p, c_void_p, c_int, c_int64)
Truncate = CFUNCTYPE(c_int, c_void_p, c_int64)
Sync = CFUNCTYPE(c_int, c_void_p, c_int)


class FileMethods(Structure):
    """`sqlite3_io_methods`."""

    _fields_ = (
        *(("version", c_int), ("close", c_void_p), ("read", c_void_p)),
        *(("write", Write), ("truncate", Truncate), ("sync", Sync)),
        ("others", c_void_p * 13),
    )


class OpenFile(Structure):
    """`sqlite3_file`."""

    _fields_ = (("methods", POINTER(FileMethods)),)


class Vfs(Structure):
    """`sqlite3_vfs`."""

    _fields_ = (
        *(("version", c_int), ("file_size", c_int), ("longest_path", c_int)),
        *(("next", c_void_p), ("name", c_char_p), ("data", c_void_p)),
        *(("open", Open), ("others", c_void_p * 15)),
    )


class Disk:
    """Counts the file operations of SQLite, and calls `on_operation` before each."""

    def __init__(self):
        self.operations = 0
        self.on_operation = lambda: None
        self.is_full = False
        # The synced contents, and the later changes that a power cut may lose.
        self._synced = {}
        self._changes = {}
        self._names = {}
        # SQLite has pointers to these.
        self._methods = {}

    @contextmanager
    def in_use(self):
        """Let all files that are opened in the block be on this disk."""
        sqlite = ctypes.CDLL(_sqlite3.__file__)
        sqlite.sqlite3_vfs_find.restype = POINTER(Vfs)
        self._usual = sqlite.sqlite3_vfs_find(None)
        self._open_usual = self._usual.contents.open
        ours = Vfs.from_buffer_copy(self._usual.contents)
        ours.name, ours.open = b"disk", Open(self._open)
        assert sqlite.sqlite3_vfs_register(ctypes.byref(ours), 1) == 0
        try:
            yield self
        finally:
            sqlite.sqlite3_vfs_register(self._usual, 1)
            sqlite.sqlite3_vfs_unregister(ctypes.byref(ours))

    def after_kill(self):
        """Return the contents of each file if the process were killed now."""
        return {name: Path(name).read_bytes() for name in self._synced if Path(name).exists()}

    def after_power_cut(self, random):
        """The same if the power fails: any of the changes since the last sync may be missing."""
        files = {}
        for name in self.after_kill():
            content = bytearray(self._synced[name])
            for offset, data in self._changes[name]:
                if random.random() < 0.5:
                    continue
                if data is None:
                    del content[offset:]
                else:
                    content.extend(bytes(max(offset - len(content), 0)))
                    content[offset : offset + len(data)] = data
            files[name] = bytes(content)
        return files

    def _open(self, _vfs, name, file, flags, out_flags):
        result = self._open_usual(ctypes.cast(self._usual, c_void_p), name, file, flags, out_flags)
        opened = ctypes.cast(file, POINTER(OpenFile)).contents
        if result == 0 and name is not None and opened.methods:
            # SQLite stores parameters after the name, so it needs its original pointer.
            path = ctypes.string_at(name).decode()
            self._names[file] = path
            content = Path(path).read_bytes()
            if path not in self._synced or not content:
                self._synced[path], self._changes[path] = content, []
            address = ctypes.addressof(opened.methods.contents)
            if address not in self._methods:
                self._methods[address] = self._wrap(opened.methods.contents)
            opened.methods = ctypes.pointer(self._methods[address])
        return result

    def _wrap(self, usual):
        methods = FileMethods.from_buffer_copy(usual)
        write, truncate, sync = usual.write, usual.truncate, usual.sync

        def write_and_note(file, data, size, offset):
            if self._begin():
                return FULL
            self._changes[self._names[file]].append((offset, ctypes.string_at(data, size)))
            return write(file, data, size, offset)

        def truncate_and_note(file, size):
            self._begin()
            self._changes[self._names[file]].append((size, None))
            return truncate(file, size)

        def sync_and_note(file, flags):
            self._begin()
            name = self._names[file]
            self._synced[name], self._changes[name] = Path(name).read_bytes(), []
            return sync(file, flags)

        methods.write = Write(write_and_note)
        methods.truncate = Truncate(truncate_and_note)
        methods.sync = Sync(sync_and_note)
        return methods

    def _begin(self):
        """Count an operation, and return True if the disk is full."""
        self.operations += 1
        self.on_operation()
        return self.is_full
