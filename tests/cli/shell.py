"""A node on a real port, and three ways to run a command: to its end, in a thread, or in a process.

All three use real descriptors. A process takes 0.3 s to start, so use one only for signals and password prompts, or if
the process itself is the subject. The first argument is split as a shell would; further ones are passed as they are.

Descriptors belong to the whole process: a command in a thread must be silent while `run` runs another.
"""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from tempfile import TemporaryFile
from threading import Event, Lock, Thread
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import pytest
import trio

from tests.support.reaper import tie_to_this_process
from tests.support.systems import WINDOWS, needs_signals, needs_terminal, require
from trio_extreme import ANY, NewEvent, open_connection
from trio_extreme.cli import main
from trio_extreme.embedded import open_node

if WINDOWS:
    from _winapi import PeekNamedPipe
    from msvcrt import get_osfhandle
else:
    import termios
    from select import select

TIMEOUT = 20
PROGRAM = (sys.executable, "-m", "trio_extreme")
# Ctrl-C and password prompts need a controlling terminal.
ON_TERMINAL = (sys.executable, "-c", "import os; os.login_tty(0); from trio_extreme.cli import main; main()")


def numbered(count, first=0):
    return [NewEvent("odd" if number % 2 else "even", b"%d" % number) for number in range(first, first + count)]


class Server:
    """A node in a thread."""

    def __init__(self, **options):
        self._scope, started = trio.CancelScope(), Future()

        async def serve():
            async with open_node(**options) as node:
                started.set_result((node, trio.lowlevel.current_trio_token()))
                with self._scope:
                    await trio.sleep_forever()

        self._thread = Thread(target=trio.run, args=[serve])
        self._thread.start()
        self._node, self._token = started.result(TIMEOUT)
        self.port, self.http_port = self._node.port, self._node.http_port
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"eventstore://{self.address}"
        self.admin_url = f"eventstore://admin:changeit@{self.address}?http_port={self.http_port}"

    def stop(self):
        if self._thread.is_alive():
            self._token.run_sync_soon(self._scope.cancel)
            self._thread.join(TIMEOUT)

    def restart(self, down=0.0):
        self._token.run_sync_soon(self._node.faults.restart, down)

    def call(self, function):
        """Call an async function with an admin's connection."""

        async def connected():
            async with open_connection(self._node.settings) as conn:
                return await function(conn)

        return trio.run(connected)

    def append(self, stream, *events):
        self.call(lambda conn: conn.append(stream, events))

    def delete(self, stream, *, hard):
        self.call(lambda conn: conn.delete_stream(stream, expected=ANY, hard=hard))


class Result(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def lines(self):
        # `splitlines` would also split at characters that JSON strings can hold.
        return self.out.removesuffix("\n").split("\n") if self.out else []

    def json_lines(self, code=0):
        assert self.code == code, self
        return [json.loads(line) for line in self.lines]

    def json(self):
        (line,) = self.json_lines()
        return line

    def values(self, *keys):
        return [tuple(line[key] for key in keys) for line in self.json_lines()]

    def assert_fails(self, code, *texts):
        """Assert this exit code, no output, and these texts on standard error."""
        assert (self.code, self.out) == (code, ""), self
        assert all(text in self.err for text in texts), self.err


def text_of(printed):
    """Return what was printed as text, with the line ends of POSIX."""
    return printed.decode().replace(os.linesep, "\n")


def make_result(code, out, err):
    assert isinstance(code, int)
    assert b"Traceback" not in out + err, out + err
    return Result(code, out.decode(errors="replace"), text_of(err))


@contextmanager
def ending_writes():
    """Let no write of the command outlast the block.

    An interrupted command abandons its writing thread. No exit ends that thread here, and descriptor 1 soon belongs to
    the next command.
    """
    writing, ended = Lock(), Event()

    async def run_sync(write, **options):
        def write_unless_ended():
            with writing:
                if not ended.is_set():
                    write()

        await trio.to_thread.run_sync(write_unless_ended, **options)

    guarded = SimpleNamespace(to_thread=SimpleNamespace(run_sync=run_sync))
    try:
        with patch("trio_extreme.cli.shared.output.trio", guarded):
            yield
    finally:
        with writing:
            ended.set()


def call_main(arguments, files):
    """Run the command line in this thread with these files as descriptors 0 to 2, and return its exit code."""
    with ExitStack() as stack:
        for number, name in enumerate(["stdin", "stdout", "stderr"]):
            stack.callback(os.close, saved := os.dup(number))
            stack.callback(os.dup2, saved, number)
            os.dup2(files[number].fileno(), number)
            stream = os.fdopen(number, "w" if number else "r", encoding="utf-8", closefd=False)
            stack.enter_context(patch.object(sys, name, stack.enter_context(stream)))
        with ending_writes(), pytest.raises(SystemExit) as ended:
            main(arguments)
    return ended.value.code


def split(line):
    """Split a line into words as a shell would. On Windows a backslash is part of a path, and escapes nothing."""
    lexer = shlex.shlex(line, posix=True)
    lexer.whitespace_split, lexer.commenters, lexer.escape = True, "", "" if WINDOWS else "\\"
    return list(lexer)


def run(line="", *more, stdin=b"", stdout=None):
    """Run a command to its end."""
    with TemporaryFile() as source, TemporaryFile() as out, TemporaryFile() as err:
        source.write(stdin.encode() if isinstance(stdin, str) else stdin)
        source.seek(0)
        code = call_main([*split(line), *map(str, more)], [source, stdout or out, err])
        out.seek(0)
        err.seek(0)
        return make_result(code, out.read(), err.read())


def open_pipe():
    reading, writing = os.pipe()
    return os.fdopen(reading, "rb", 0), os.fdopen(writing, "wb", 0)


def wait_readable(file):
    """Wait until a pipe or terminal has data or has ended. Return False after `TIMEOUT` seconds."""
    if not WINDOWS:
        return bool(select([file], [], [], TIMEOUT)[0])
    # There, `select` only takes sockets.
    deadline = time.monotonic() + TIMEOUT
    with suppress(BrokenPipeError):
        while not PeekNamedPipe(get_osfhandle(file.fileno()))[0]:
            if time.monotonic() > deadline:
                return False
            time.sleep(0.005)  # A pipe on Windows can only be polled.
    return True


class Command(ExitStack):
    """A running command, behind pipes or a terminal. On a terminal, `stdout` and `stderr` are the same."""

    def __init__(self, *, terminal):
        super().__init__()
        if terminal:
            require(needs_terminal)
            ours, theirs = (os.fdopen(descriptor, "r+b", 0) for descriptor in os.openpty())
            pairs = [(ours, theirs)] * 3
        else:
            pairs = [open_pipe()[::-1], open_pipe(), open_pipe()]
        self.stdin, self.stdout, self.stderr = (self.enter_context(ours) for ours, _ in pairs)
        self._its_files = [theirs for _, theirs in pairs]
        self._output = {self.stdout: b"", self.stderr: b""}

    def _read(self, file):
        assert wait_readable(file), self._output
        chunk = b""
        # A terminal reports its end as an error.
        with suppress(OSError):
            chunk = file.read(65_536)
        self._output[file] += chunk
        return chunk

    def type(self, text):
        left = text.encode()
        # The file is unbuffered, so a signal can end a write early.
        while left:
            left = left[self.stdin.write(left) :]

    def wait_for(self, text, file=None):
        """Wait until standard error, or this file, has shown the text. Return all that it has shown."""
        file = file or self.stderr
        while text.encode() not in self._output[file].replace(os.linesep.encode(), b"\n"):
            assert self._read(file), self._output
        return text_of(self._output[file])

    def finish(self):
        for file in self._output:
            while not file.closed and self._read(file):
                pass
        return make_result(self.wait(), self._output[self.stdout], self._output[self.stderr])


class InThread(Command):
    """A command in this process. Only the main thread gets signals, so `interrupt` simulates one."""

    def __init__(self, line, *more, terminal=False):
        super().__init__(terminal=terminal)
        self._code, self._send_signal = None, Future()
        self.enter_context(patch("trio.open_signal_receiver", self._open_signal_receiver))
        self.enter_context(patch("trio_extreme.cli.shared.running.SIGNALS", ()))
        self._thread = Thread(target=self._run, args=[[*split(line), *map(str, more)]], daemon=True)
        self._thread.start()
        self.callback(lambda: self._thread.is_alive() and self.interrupt())

    def _run(self, arguments):
        try:
            self._code = call_main(arguments, self._its_files)
        finally:
            for file in self._its_files:
                file.close()

    @contextmanager
    def _open_signal_receiver(self):
        sender, receiver = trio.open_memory_channel(1)
        if not self._send_signal.done():
            self._send_signal.set_result(partial(trio.lowlevel.current_trio_token().run_sync_soon, sender.send_nowait))
        yield receiver

    def interrupt(self):
        self._send_signal.result(TIMEOUT)(signal.SIGINT)
        return self.finish()

    def wait(self):
        self._thread.join(TIMEOUT)
        return self._code


class Subprocess(Command):
    """A command in a process of its own."""

    def __init__(self, line="", *more, terminal=False, program=PROGRAM):
        super().__init__(terminal=terminal)
        stdin, stdout, stderr = self._its_files
        command = [*(ON_TERMINAL if terminal else program), *split(line), *more]
        self.process = self.enter_context(subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=stderr))
        tie_to_this_process(self.process)
        self.callback(self.process.kill)
        for file in self._its_files:
            file.close()

    def interrupt(self, signum=signal.SIGINT):
        require(needs_signals)
        self.process.send_signal(signum)
        return self.finish()

    def wait(self):
        return self.process.wait(TIMEOUT)


def run_on_terminal(line, *more, typed=""):
    with InThread(line, *more, terminal=True) as command:
        # The echo would appear at a random point of the output.
        modes = termios.tcgetattr(command.stdin)
        modes[3] &= ~termios.ECHO
        termios.tcsetattr(command.stdin, termios.TCSANOW, modes)
        command.type(typed)
        return command.finish()
