"""A PostgreSQL server of our own, in a temporary folder on loopback, which tests can freeze, kill and restart.

A PgBouncer can be started in front of it.
"""

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psycopg
import pytest

from tests.support.reaper import children_of, tie_to_this_process
from tests.support.systems import WINDOWS

PASSWORD = "s3cret-of-the-tests"
TIMEOUT = 60
# PostgreSQL and PgBouncer refuse to run as root.
AS_USER = {"user": 65534, "group": 65534, "extra_groups": []} if not WINDOWS and os.geteuid() == 0 else {}


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


def find_programs():
    """Return the folder of PostgreSQL's programs, which Debian keeps out of the PATH."""
    on_path = shutil.which("initdb")
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb")) if on_path is None else [Path(on_path).resolve()]
    if not found:
        raise RuntimeError("these tests need PostgreSQL's programs: apt-get install postgresql")
    return found[-1].parent


class Postgres:
    """A server process. Its methods block."""

    def __init__(self, folder):
        self._folder = folder
        self._programs = find_programs()
        self._process = None
        self.port = free_port()

    def initialise(self):
        (self._folder / "password").write_text(PASSWORD)
        if AS_USER:
            for path in (self._folder, self._folder / "password"):
                os.chown(path, AS_USER["user"], AS_USER["group"])
        options = ["--username=tester", "--pwfile=password", "--auth=password", "--encoding=UTF8", "--no-locale"]
        command = [self._programs / "initdb", "--no-sync", *options, "data"]
        subprocess.run(command, cwd=self._folder, check=True, stdout=subprocess.DEVNULL, **AS_USER)

    @property
    def dsn(self) -> str:
        return f"postgresql://tester:{PASSWORD}@127.0.0.1:{self.port}/postgres"

    def read_log(self):
        return (self._folder / "log").read_text("utf-8")

    def offer_tls(self, pem):
        """Restart with a private key and its certificate. Clients can still connect without TLS."""
        for path in (self._folder / "data" / "server.key", self._folder / "data" / "server.crt"):
            path.write_bytes(pem)
            path.chmod(0o600)
            if AS_USER:
                os.chown(path, AS_USER["user"], AS_USER["group"])
        query(self.dsn, "ALTER SYSTEM SET ssl = on")
        self.stop()
        self.start()

    def clear(self) -> None:
        """End all sessions and drop all tables. A new database would be hundreds of files to write and remove."""
        others = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        schemas = "SELECT quote_ident(nspname) FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema)'"
        deadline = time.monotonic() + TIMEOUT
        with psycopg.connect(self.dsn, autocommit=True) as connection:
            # With its own timeout, the function would wait a tenth of a second for each session in turn.
            while left := connection.execute(f"SELECT pid, query, pg_terminate_backend(pid) {others}").fetchall():
                assert time.monotonic() < deadline, f"these sessions do not end: {left}"
                time.sleep(0.005)  # The server does not announce that a session has ended.
            drops = [f"DROP SCHEMA {name} CASCADE;" for (name,) in connection.execute(schemas)]
            connection.execute("".join(drops) + "CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC")

    def start(self, *, fsync=False):
        """Start the server unless it runs, and wait until it answers. Only a power cut would need `fsync`."""
        settings = {"port": self.port, "listen_addresses": "127.0.0.1", "unix_socket_directories": "", "fsync": fsync}
        # The other kind of shared memory outlasts a killed server.
        settings["dynamic_shared_memory_type"] = "mmap"
        command = [self._programs / "postgres", "-D", "data", *(f"--{key}={value}" for key, value in settings.items())]
        deadline = time.monotonic() + TIMEOUT
        while True:
            # It refuses to start while processes of a killed server are still ending.
            if self._process is None or self._process.poll() is not None:
                with (self._folder / "log").open("a") as log:
                    self._process = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log, **AS_USER)
                tie_to_this_process(self._process)
            if answers(self.dsn):
                return
            assert time.monotonic() < deadline, (self._folder / "log").read_text()[-2000:]
            time.sleep(0.05)  # Only a login shows that the server is ready.

    def stop(self):
        """Shut down as for an upgrade: all sessions are ended."""
        if self._process is not None and self._process.poll() is None:
            self.thaw()
            self._process.send_signal(signal.SIGINT)
            self._process.wait(TIMEOUT)

    def kill(self):
        self.freeze()
        self._signal_all(signal.SIGKILL)
        self._process.wait(TIMEOUT)

    def copy_to_replica(self):
        """Make a replica that gets no later commit."""
        command = [self._programs / "pg_basebackup", "-d", self.dsn, "-D", "replica", "--no-sync", "--checkpoint=fast"]
        subprocess.run(command, cwd=self._folder, check=True, timeout=TIMEOUT, **AS_USER)
        (self._folder / "replica" / "standby.signal").touch()

    def fail_over(self):
        """Kill the server, and start its replica at the same address. That is read-only until `pg_promote()`."""
        self.kill()
        # Processes of the killed server may still be ending.
        (self._folder / "data").rename(self._folder / "former")
        (self._folder / "replica").rename(self._folder / "data")
        self.start()
        shutil.rmtree(self._folder / "former")

    def freeze(self):
        # First, so that it starts no process that the list would miss.
        self._process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WNOWAIT)
        self._signal_all(signal.SIGSTOP)

    def thaw(self):
        self._signal_all(signal.SIGCONT)

    def _signal_all(self, number):
        if self._process.poll() is not None:
            return
        # Each process of the server is in a group of its own.
        for pid in [*children_of(self._process.pid), self._process.pid]:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


@contextmanager
def running_postgres(*, fsync: bool = False) -> Iterator[Postgres]:
    # Not pytest's folder, which another user cannot enter.
    with TemporaryDirectory(prefix="postgres-") as folder:
        server = Postgres(Path(folder))
        server.initialise()
        try:
            server.start(fsync=fsync)
            yield server
        finally:
            server.stop()


@contextmanager
def running_pgbouncer(server, mode, *, other_user=None, **settings):
    """Yield the address of a PgBouncer with this `pool_mode`. With `other_user`, it serves all databases."""
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        raise RuntimeError("these tests need PgBouncer: apt-get install pgbouncer")
    port = free_port()
    dsn = server.dsn.replace(f":{server.port}/", f":{port}/")
    settings |= {"listen_addr": "127.0.0.1", "listen_port": port, "unix_socket_dir": "", "pool_mode": mode}
    settings |= {"auth_type": "plain", "auth_file": "users"}
    users = ["tester", other_user] if other_user else ["tester"]
    databases = "*" if other_user else "postgres"
    lines = ["[databases]", f"{databases} = host=127.0.0.1 port={server.port}", "[pgbouncer]"]
    with TemporaryDirectory(prefix="pgbouncer-") as name, Path(name, "log").open("w") as log:
        Path(name, "users").write_text("".join(f'"{user}" "{PASSWORD}"\n' for user in users))
        Path(name, "ini").write_text("\n".join([*lines, *(f"{key} = {value}" for key, value in settings.items()), ""]))
        if AS_USER:
            os.chown(name, AS_USER["user"], AS_USER["group"])
        with subprocess.Popen([program, "ini"], cwd=name, stdout=log, stderr=log, **AS_USER) as process:
            tie_to_this_process(process)
            try:
                deadline = time.monotonic() + TIMEOUT
                while not answers(dsn):
                    assert process.poll() is None, Path(name, "log").read_text()
                    assert time.monotonic() < deadline, Path(name, "log").read_text()
                    time.sleep(0.02)
                yield dsn
            finally:
                process.kill()


class SilentHost:
    """A port at which no login is ever answered, as with a machine that has lost its power."""

    def __init__(self, port=0):
        self._socket = socket.create_server(("127.0.0.1", port), backlog=100)
        self._socket.settimeout(0)
        self._logins = []
        self.port = self._socket.getsockname()[1]

    def count_logins(self):
        with suppress(BlockingIOError):
            while True:
                self._logins.append(self._socket.accept()[0])
        return len(self._logins)

    def close(self):
        for each in [*self._logins, self._socket]:
            each.close()


def answers(dsn):
    with suppress(psycopg.OperationalError), psycopg.connect(dsn):
        return True
    return False


def query(dsn: str, sql: Any, parameters: Any = None) -> Any:
    """Run a statement on a connection of its own. Return its rows, if it has any."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(sql, parameters)
        return None if cursor.description is None else cursor.fetchall()


@pytest.fixture(scope="session")
def postgres():
    """The server."""
    with running_postgres() as server:
        yield server


@pytest.fixture
def pgbouncer(postgres, dsn):
    """A function that starts a PgBouncer in front of the empty database, and returns its address."""
    with ExitStack() as stack:
        yield lambda mode, **settings: stack.enter_context(running_pgbouncer(postgres, mode, **settings))


@pytest.fixture
def silent_host():
    """A function that returns a new `SilentHost`."""
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(SilentHost()))


@pytest.fixture
def dsn(postgres):
    """The address of an empty database. The server runs again after the test, whatever the test did to it."""
    yield postgres.dsn
    postgres.thaw()
    postgres.start()
    postgres.clear()
