"""The code of docs/operations/changes.md, for the tests that follow that page."""

import re
import sys
from textwrap import dedent

import trio

from tests.checkpoints.models import blocks_of
from tests.documents.pages import ROOT

VERSION = "20270104_0930"


def block_with(text, language="py"):
    (block,) = [block for block in blocks_of("changes", language) if text in block]
    return dedent(block)


def edited(source, *changes):
    """Return the source after the changes, each of which is a text and its replacement."""
    for old, new in changes:
        assert old in source
        source = source.replace(old, new)
    return source


def sql_to_drop(schema):
    return edited(block_with("DROP SCHEMA", "sql"), ("reports_v1", schema))


async def run_command(word, dsn, *more):
    """Run the page's command line that has this word, and return its exit code."""
    _, *arguments = re.sub(r"postgresql://\S+", dsn, block_with(word, "sh")).split()
    command = [sys.executable, "-m", "trio_extreme", *arguments, *more]
    return (await trio.run_process(command, cwd=ROOT, check=False)).returncode
