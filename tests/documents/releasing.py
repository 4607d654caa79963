"""Fixtures and helpers that save, load and drop the releases of tests/support/versioned_service.py."""

import asyncio
import re
import sys
from functools import partial
from importlib import import_module
from itertools import count
from pathlib import Path
from tempfile import mkdtemp

import pytest

from tests.cli import shell
from tests.support.example_processes import TIMEOUT
from tests.support.example_shop import edited_files, save
from tests.support.versioned_service import NUMBER, PSYCOPG, Release

ITEM = re.compile(r'\["item"\]|body\.item')
UPPER_CASE = (ITEM, r"\g<0>.upper()")
NO_LOGGING = (re.compile(r"^logging\..*", re.MULTILINE), "")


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
    """Return the module `web` of a release, with the release step as its function `build`."""
    folder = Path(mkdtemp(dir=Path.cwd()))
    save(folder, edited_files(files, (NUMBER, number), NO_LOGGING, *changes))
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        try:
            web = import_module("shop.web")
            web.build = partial(import_module("shop.release").build, web.listener)
        finally:
            for name in [name for name in sys.modules if name.partition(".")[0] == "shop"]:
                del sys.modules[name]
    return web


def run(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, TIMEOUT))
