"""examples/shop as it is deployed: its servers, secrets, releases and replicas, and the commands of its operators."""

import os
import re
import secrets
import signal
import subprocess
import sys
import time

import httpx

from tests.examples.drill.servers import PATIENCE, EventStore, Nginx, PgBouncer, Server, free_port, make_certificates
from tests.support.example_processes import ROOT
from tests.support.example_shop import FILES, edited_files, save, serving_partners
from tests.support.postgres import running_postgres

# The last alternative is the end of a traceback.
_WARNING = re.compile(r"(?:WARNING|ERROR|CRITICAL|\w+Warning)[: ].*|^[\w.]+\.[A-Z]\w+: .*", re.MULTILINE)


class Replica(Server):
    """A release under uvicorn."""

    def __init__(self, release, environment, log):
        port = free_port()
        self.release = release
        self.url = f"http://127.0.0.1:{port}"
        command = [sys.executable, "-m", "uvicorn", "shop.web:app", "--port", port, "--no-access-log"]
        super().__init__([*command, "--timeout-graceful-shutdown", 5], port, log, cwd=release, env=environment)

    def get(self, path):
        return httpx.get(self.url + path, trust_env=False, timeout=30)

    def is_ready(self):
        return self.get("/ready").is_success

    def status_of(self, name):
        (status,) = [each for each in self.get("/ready").json()["listeners"] if each["name"] == name]
        return status


class Deployment:
    """Starts the servers, which `stack` stops. The service reaches them only through nginx and PgBouncer."""

    def __init__(self, stack, folder):
        self.folder = folder
        #: The replicas that the load balancer knows. The list is replaced, because other threads read it.
        self.replicas = []
        self._stack = stack
        self._logs = {}

        password = secrets.token_hex(8)
        certificates = make_certificates(folder / "certificates")
        self.store = stack.enter_context(EventStore(folder, certificates))
        nginx = stack.enter_context(Nginx(folder, certificates, self.store.port))
        self.postgres = stack.enter_context(running_postgres())
        self.pooler = stack.enter_context(PgBouncer(folder, self.postgres.port, password))
        self.partners = stack.enter_context(serving_partners())

        self.set_secret("events-password", secrets.token_hex(8))
        self.set_database_password(password)
        self.admin_url = f"esdb://admin:changeit@127.0.0.1:{self.store.port}?tlsCaFile={self.store.ca}"
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TRIO_EXTREME_")}
        inherited |= {"PYTHONPATH": str(ROOT), "NO_PROXY": "127.0.0.1"}
        self._as_admin = inherited | {"TRIO_EXTREME_URL": self.admin_url}
        self._as_service = inherited | {
            "TRIO_EXTREME_URL": f"esdb://shop@127.0.0.1:{nginx.port}?tlsCaFile={self.store.ca}",
            "TRIO_EXTREME_PASSWORD_FILE": str(folder / "events-password"),
            "DATABASE_URL_FILE": str(folder / "database-url"),
            "PARTNER_URL": self.partners.url,
        }

    # --- secrets

    def set_secret(self, name, value):
        """Replace the file in one step, as Kubernetes does."""
        new = self.folder / "new-secret"
        new.write_text(f"{value}\n", "utf-8")
        new.replace(self.folder / name)

    def set_database_password(self, password):
        self.dsn = f"postgresql://shop:{password}@127.0.0.1:{self.pooler.port}/shop"
        self.set_secret("database-url", self.dsn)

    # --- commands

    def _python(self, *words, env, cwd=None, code=0):
        command = [sys.executable, *map(str, words)]
        done = subprocess.run(
            command, cwd=cwd or self.folder, env=env, capture_output=True, text=True, timeout=PATIENCE, check=False
        )
        assert done.returncode == code, (words, done.stdout, done.stderr)
        return done

    def as_admin(self, *words):
        """Run `trio-extreme`, and return its output."""
        return self._python("-m", "trio_extreme", *words, env=self._as_admin).stdout

    def as_service(self, *words):
        """Run `trio-extreme` as the service's user, and return its output."""
        return self._python("-m", "trio_extreme", *words, env=self._as_service).stdout

    def doctor(self, *, code=0):
        """Run the manual's command for monitoring, as the service's user, and return its output."""
        options = ["--strict", "--idle-groups", "--postgres", self.dsn, "--versions", "reports_v"]
        return self._python("-m", "trio_extreme", "doctor", *options, env=self._as_service, code=code).stdout

    def provision(self, release):
        logins = {"EVENTS_ADMIN_URL": self.admin_url, "DATABASE_ADMIN_URL": self.postgres.dsn}
        self._python("-m", "shop.provision", env=self._as_service | logins, cwd=release)

    def prepare(self, name, *changes, files=FILES):
        """Save a release. After a change, paste the checksum that its release step asks for. Return its folder."""
        release = self.folder / name
        files = edited_files(files, *changes)
        save(release, files)
        if changes:
            refusal = self._python("-B", "-m", "shop.release", env=self._as_service, cwd=release, code=1).stderr
            checksum = re.findall(r'checksum="\w+"', refusal)[-1]
            save(release, edited_files(files, (re.compile(r'checksum="\w+"'), checksum)))
        return release

    def run_release_step(self, release):
        self._python("-m", "shop.release", env=self._as_service, cwd=release)

    # --- replicas

    def add_replica(self, release):
        log = self.folder / f"replica-{len(self._logs)}.log"
        self._logs[log] = 0
        replica = self._stack.enter_context(Replica(release, self._as_service, log))
        self.replicas = [*self.replicas, replica]

    def remove_replica(self, replica):
        """Take a replica out of the load balancer."""
        self.replicas = [other for other in self.replicas if other is not replica]

    def stop_replica(self, replica):
        self.remove_replica(replica)
        time.sleep(1)  # A client may just have chosen it.
        assert replica.is_running, replica.log.read_text("utf-8")
        # uvicorn raises the signal again when it is done.
        assert replica.stop() in (0, -signal.SIGTERM), replica.log.read_text("utf-8")

    def roll(self, release):
        """Replace the replicas one by one."""
        for old in self.replicas:
            self.add_replica(release)
            self.stop_replica(old)

    def take_warnings(self):
        """Return the different warnings and errors that replicas have logged since the last call."""
        found = []
        for log, seen in self._logs.items():
            text = log.read_text("utf-8")
            found += _WARNING.findall(text[seen:])
            self._logs[log] = len(text)
        return sorted(set(found))
