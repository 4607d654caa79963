"""Fixtures and helpers that save, load and drop the releases of the service in versioned.py."""

import asyncio
import sys
from itertools import count
from types import ModuleType

import pytest

from tests.cli import shell
from tests.documents.versioned import NUMBER, PSYCOPG, Release, edited
from tests.examples.processes import TIMEOUT

UPPER_CASE = ('["item"]', '["item"].upper()')
NO_LOGGING = ("logging.basicConfig(level=logging.INFO)", "")


@pytest.fixture(autouse=True)
def _environment(monkeypatch, event_store_server, dsn, tmp_path):
    monkeypatch.setenv("TRIO_EXTREME_URL", event_store_server.connection_string)
    monkeypatch.setenv("DATABASE_URL", dsn)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def release(tmp_path, dsn):
    """A function that saves a release of a service."""
    folders = (tmp_path / f"release{number}" for number in count())
    return lambda *args, dsn=dsn, **options: Release(next(folders), *args, dsn=dsn, **options)


def drop(dsn, *schemas):
    return shell.run("versions drop --yes --postgres", dsn, *schemas)


def load(number, *changes, files=PSYCOPG):
    """Return the module `web` of a release."""
    sources = edited("\0".join(files.values()), (NUMBER, number), NO_LOGGING, *changes).split("\0")
    with pytest.MonkeyPatch.context() as patch:
        for name, source in zip(files, sources, strict=True):
            module = ModuleType(name.removesuffix(".py"))
            patch.setitem(sys.modules, module.__name__, module)
            exec(source, vars(module))  # noqa: S102 - our own guide
    return module


def run(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, TIMEOUT))
