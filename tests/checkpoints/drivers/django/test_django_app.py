"""With the app `trio_extreme.django`, Django's commands keep checkpoints, dead letters and rows together."""

import subprocess
import sys

import pytest

from tests.support.read_models import ROOT

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", *(pytest.param(name, marks=pytest.mark.postgres) for name in ("dsn", "mariadb"))])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/new.db"
    server = request.getfixturevalue(request.param)
    return getattr(server, "url", server)


def test_dumpdata_loaddata_and_flush(url, tmp_path):
    command = [sys.executable, "-m", "tests.checkpoints.django_project", url, tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
