"""The servers of the drill, as processes on loopback that can be stopped and started again."""

import os
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import trustme

from tests.support.postgres import AS_USER
from tests.support.real_proxies import NGINX, find_program
from tests.support.reaper import tie_to_this_process

PATIENCE = 120
REAL_SERVER = os.environ.get("DRILL_SERVER")

# Below the ports that the system gives to clients, which could otherwise take the port of a stopped server.
_PORTS = iter(range(20_000 + os.getpid() % 100 * 100, 32_000))


def free_port():
    for port in _PORTS:
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise RuntimeError("no port is free")


def wait_until(condition, what):
    """Return the first true result of a function. A refused connection counts as false."""
    deadline = time.monotonic() + PATIENCE
    while True:
        with suppress(httpx.TransportError, ConnectionError):
            if result := condition():
                return result
        assert time.monotonic() < deadline, f"waited {PATIENCE} s for {what}"
        time.sleep(0.1)  # Another process has no mock clock.


def make_certificates(folder):
    """Return a folder with node.crt, node.key and ca/ca.crt, for 127.0.0.1."""
    if given := os.environ.get("DRILL_CERTIFICATES"):
        return Path(given).resolve()
    (folder / "ca").mkdir(parents=True)
    authority = trustme.CA()
    node = authority.issue_cert("127.0.0.1", "localhost", common_name="eventstoredb-node")
    authority.cert_pem.write_to_path(folder / "ca/ca.crt")
    node.cert_chain_pems[0].write_to_path(folder / "node.crt")
    node.private_key_pem.write_to_path(folder / "node.key")
    return folder


class Server:
    """A command in a process group of its own, which runs during a `with` block. Its output is appended to `log`."""

    def __init__(self, command, port, log, **options):
        self.port = port
        self.log = log
        self._command = [str(word) for word in command]
        self._options = options
        self._process = None

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.stop(signal.SIGKILL)
            raise
        return self

    def __exit__(self, *_):
        self.stop(signal.SIGKILL)

    @property
    def is_running(self):
        return self._process is not None and self._process.poll() is None

    def start(self):
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command, stdout=log, stderr=log, start_new_session=True, **self._options
            )
        tie_to_this_process(self._process)
        wait_until(lambda: not self.is_running or self.is_ready(), self.log.stem)
        assert self.is_running, self.log.read_text("utf-8")

    def is_ready(self):
        socket.create_connection(("127.0.0.1", self.port), 1).close()
        return True

    @contextmanager
    def frozen(self):
        self._process.send_signal(signal.SIGSTOP)
        yield
        self._process.send_signal(signal.SIGCONT)

    def stop(self, how=signal.SIGTERM):
        """Return the exit code."""
        if self.is_running:
            os.killpg(self._process.pid, how)
        return self._process and self._process.wait(PATIENCE)


class EventStore(Server):
    """One node with TLS, whose administrator has the password `changeit`."""

    def __init__(self, folder, certificates):
        port = free_port()
        self.ca = certificates / "ca/ca.crt"
        self._data = folder / "events"
        self._data.mkdir()
        certificate = certificates / "node.crt"
        key = certificates / "node.key"
        if REAL_SERVER:
            command = [*shlex.split(REAL_SERVER), port, free_port(), free_port(), "--db", self._data]
            command += ["--log", folder / "server-logs", "--stats-period-sec=3600", "--run-projections=None"]
            command += ["--certificate-file", certificate, "--certificate-private-key-file", key]
            command += ["--trusted-root-certificates-path", self.ca.parent]
        else:
            command = [sys.executable, "-m", "trio_extreme", "serve", "--as", "26.1", "--host", "127.0.0.1"]
            command += ["--http-port", port, "--persist", self._data / "events.db"]
            command += ["--tls-cert", certificate, "--tls-key", key, "--https"]
        super().__init__(command, port, folder / "event-store.log")

    def start(self):
        super().start()
        if REAL_SERVER:
            time.sleep(2.5)  # A new server creates its users only after it is live.

    def is_ready(self):
        trust = ssl.create_default_context(cafile=self.ca)
        return httpx.get(f"https://127.0.0.1:{self.port}/health/live", verify=trust, trust_env=False).is_success

    def erase(self):
        shutil.rmtree(self._data)
        self._data.mkdir()


class Nginx(Server):
    """The configuration of docs/operations/proxies.md, with TLS on both sides."""

    def __init__(self, folder, certificates, backend):
        port = free_port()
        tls = f"ssl_certificate {certificates}/node.crt; ssl_certificate_key {certificates}/node.key;"
        server = NGINX.replace("listen 8080 http2;", f"listen 127.0.0.1:{port} ssl http2; {tls}")
        server = server.replace("grpc://10.0.0.1:2113", f"grpcs://127.0.0.1:{backend}")
        assert "grpcs://127.0.0.1" in server
        paths = "".join(f"{kind}_temp_path {folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        config = folder / "nginx.conf"
        config.write_text(f"daemon off; pid {folder}/pid; events {{}} http {{ access_log off; {paths} {server} }}")
        super().__init__(
            [find_program("nginx"), "-e", "stderr", "-p", folder, "-c", config], port, folder / "nginx.log"
        )


class PgBouncer(Server):
    """A pooler in session mode for the role `shop`, which otherwise has the defaults."""

    def __init__(self, folder, backend, password):
        port = free_port()
        self._users = folder / "pgbouncer-users"
        lines = ["[databases]", f"* = host=127.0.0.1 port={backend}", "[pgbouncer]", "pool_mode = session"]
        lines += ["listen_addr = 127.0.0.1", f"listen_port = {port}", "unix_socket_dir ="]
        lines += ["auth_type = scram-sha-256", f"auth_file = {self._users}", ""]
        config = folder / "pgbouncer.ini"
        config.write_text("\n".join(lines))
        super().__init__([find_program("pgbouncer"), config], port, folder / "pgbouncer.log", **AS_USER)
        self.set_password(password)

    def set_password(self, password):
        self._users.write_text(f'"shop" "{password}"\n')
        if self.is_running:
            self._process.send_signal(signal.SIGHUP)
