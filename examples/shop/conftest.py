"""An embedded node for the run, and an empty database for each test."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from trio_extreme.testing import serve_event_store

from .provision import provision_events


def pytest_configure(config: pytest.Config) -> None:
    """Set the environment before the tests import the service."""
    stack = ExitStack()
    config.add_cleanup(stack.close)
    # By default, this node checks no password and no permission.
    admin_url = stack.enter_context(serve_event_store(insecure=False)).connection_string
    for name in [name for name in os.environ if name.startswith("TRIO_EXTREME_")]:
        del os.environ[name]
    os.environ["TRIO_EXTREME_URL"] = admin_url.replace("admin:changeit", "shop:secret")
    os.environ["DATABASE_URL_FILE"] = f"{stack.enter_context(TemporaryDirectory())}/database-url"
    os.environ["PARTNER_URL"] = "http://partner.test"
    provision_events(admin_url)


@pytest.fixture(autouse=True)
def database() -> Iterator[None]:
    """`check_listener` rejects a database in which another test has left a checkpoint."""
    server = os.environ["TEST_DATABASE_URL"]
    name = f"test_{uuid4().hex}"
    Path(os.environ["DATABASE_URL_FILE"]).write_text(make_conninfo(server, dbname=name))
    with psycopg.connect(server, autocommit=True) as db:
        db.execute(t"CREATE DATABASE {name:i}")
        yield
        db.execute(t"DROP DATABASE {name:i} WITH (FORCE)")
