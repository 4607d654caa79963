"""A MariaDB server of our own, in a temporary folder on loopback, which tests can freeze, kill and restart."""

import getpass
import os
import shutil
import signal
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.postgres import PASSWORD, TIMEOUT, free_port
from tests.support.reaper import tie_to_this_process


class MariaDb:
    """A server process. Its methods block."""

    def __init__(self, folder):
        self._program = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
        if self._program is None:
            raise RuntimeError("these tests need MariaDB: apt-get install mariadb-server-core mariadb-client-core")
        base = Path(self._program).resolve().parents[1]
        self._folder = folder
        self._options = [
            "--no-defaults",
            f"--basedir={base}",
            f"--datadir={folder}/data",
            f"--user={getpass.getuser()}",
        ]
        self._options += ["--innodb-log-file-size=8M", "--innodb-flush-log-at-trx-commit=2"]
        self._process = None
        self.port = free_port()
        self.url = f"mysql://shop:{PASSWORD}@127.0.0.1:{self.port}/shop"
        install = [base / "bin/mariadb-install-db", *self._options, "--auth-root-authentication-method=normal"]
        subprocess.run([*install, "--skip-test-db"], check=True, capture_output=True)

    def connect(self, database="shop"):
        import pymysql  # noqa: PLC0415 - the README's tests do not install it

        # PyMySQL leaves its socket open if the server is not there.
        with socket.socket(socket.AF_UNIX) as probe:
            probe.connect(f"{self._folder}/socket")
        return pymysql.connect(unix_socket=f"{self._folder}/socket", user="root", database=database, autocommit=True)

    def query(self, *statements, database="shop"):
        """Run statements as root, and return the rows of the last one."""
        with self.connect(database) as db, db.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def start(self, *options):
        """Start the server unless it runs, and wait until it answers."""
        if self._process is None or self._process.poll() is not None:
            place = ["--bind-address=127.0.0.1", f"--port={self.port}", f"--socket={self._folder}/socket"]
            with (self._folder / "log").open("a") as log:
                command = [self._program, *self._options, *place, "--skip-name-resolve", *options]
                self._process = subprocess.Popen(command, stdout=log, stderr=log)
                tie_to_this_process(self._process)
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            with suppress(Exception):
                return self.query("SELECT 1", database=None)
            time.sleep(0.05)  # Only a login shows that the server is ready.
        raise AssertionError((self._folder / "log").read_text()[-2000:])

    def clear(self):
        """End all sessions, and create an empty database."""
        for (number,) in self.query("SELECT id FROM information_schema.processlist WHERE user = 'shop'", database=None):
            with suppress(Exception):
                self.query(f"KILL {number}", database=None)
        user = f"CREATE OR REPLACE USER shop IDENTIFIED BY '{PASSWORD}'", "GRANT ALL ON shop.* TO shop"
        settings = "SET GLOBAL innodb_lock_wait_timeout = 1, read_only = 0, SESSION foreign_key_checks = 0"
        self.query(settings, "CREATE OR REPLACE DATABASE shop CHARACTER SET utf8mb4", *user, database=None)

    def freeze(self):
        self._process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WNOWAIT)

    def thaw(self):
        self._process.send_signal(signal.SIGCONT)

    def kill(self):
        self._process.kill()
        self._process.wait(TIMEOUT)


@pytest.fixture(scope="session")
def mariadb_server():
    with TemporaryDirectory(prefix="mariadb-") as folder:
        server = MariaDb(Path(folder))
        try:
            server.start()
            yield server
        finally:
            server.kill()


@pytest.fixture
def mariadb(mariadb_server):
    """The server with an empty database. It runs again after the test, whatever the test did to it."""
    mariadb_server.clear()
    yield mariadb_server
    mariadb_server.thaw()
    mariadb_server.start()
