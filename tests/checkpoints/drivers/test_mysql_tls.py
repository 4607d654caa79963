"""MariaDB with TLS: a lost connection is waited for, and a certificate that is rejected at the start is an error."""

import os
import subprocess
import sys
from contextlib import contextmanager
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest
import trustme
from sqlalchemy import NullPool

from tests.support.driver_fixtures import settings
from tests.support.drivers import MYSQL_DRIVERS, replicas
from tests.support.postgres import PASSWORD, TIMEOUT
from tests.support.read_models import ROOT
from trio_extreme import CheckpointError
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["settings"]

pytestmark = pytest.mark.postgres
MYSQLCLIENT = Path("/usr/lib/python3/dist-packages/MySQLdb")


@pytest.fixture
def restart(mariadb, tmp_path):
    """A function that restarts MariaDB with TLS. Its CA is in `trusted.pem`, and another CA is in `other.pem`."""

    def restart_with_tls():
        mariadb.kill()
        mariadb.start(f"--ssl-cert={tmp_path}/server.pem", f"--ssl-key={tmp_path}/server.pem")

    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "trusted.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    restart_with_tls()
    yield restart_with_tls
    mariadb.kill()


@pytest.fixture
def listening(mariadb, tmp_path):
    """A context manager for a process with a listener on Debian's mysqlclient, which uses MariaDB Connector/C."""

    @contextmanager
    def run(authority):
        command = [sys.executable, "-m", "tests.checkpoints.mysqlclient_listener"]
        command += [str(mariadb.port), PASSWORD, str(tmp_path / authority)]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen(command, cwd=ROOT, env=environment, text=True, **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    if not any((MYSQLCLIENT / f"_mysql{suffix}").exists() for suffix in EXTENSION_SUFFIXES):
        pytest.skip("this needs Debian's python3-mysqldb, built for this version of Python")
    # Only this package: Debian's others would hide those of the virtual environment.
    (tmp_path / "MySQLdb").symlink_to(MYSQLCLIENT)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    return run


def test_mysqlclient_connects_again_after_a_restart(listening, restart):
    with listening("trusted.pem") as process:
        print(file=process.stdin, flush=True)
        assert process.stdout.readline() == "handled\n"
        restart()
        output, log = process.communicate("\n", timeout=TIMEOUT)
    assert (output, process.returncode) == ("handled\n", 0), log
    assert "is unavailable: (2026, " in log


def test_a_certificate_that_is_rejected_at_the_first_login_is_an_error(listening, restart, settings, mariadb, tmp_path):
    with listening("other.pem") as process:
        _, log = process.communicate(timeout=TIMEOUT)
    assert "CheckpointError: the database (using=default) refuses the connection: (2026, " in log
    for name in ("pymysql", "connector"):
        driver = MYSQL_DRIVERS[name]
        tls = {"ssl_ca": str(tmp_path / "other.pem"), "ssl_verify_cert": True}
        store = SqlAlchemyCheckpoints(driver.engine(mariadb.url, poolclass=NullPool, connect_args=tls))
        with replicas(driver, settings, mariadb.url) as start:
            error = start(store=store).until_failed()
        assert type(error) is CheckpointError
        assert "certificate" in str(error)
        assert PASSWORD not in str(error)
