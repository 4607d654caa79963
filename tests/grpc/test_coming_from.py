"""The page "Coming from kurrentdbclient" has every method of that client, and each name on it exists."""

import inspect
import re

import kurrentdbclient as official

import trio_extreme
from tests.clients.porting.guide import table
from trio_extreme import Admin, Connection, Filter, aio, blocking

HEADINGS = ("Connecting", "Writing", "Reading", "Persistent subscriptions", "Projections", "Errors")
ROWS = [row for heading in HEADINGS for row in table(heading)]
OWNERS = {"conn": Connection, "admin": Admin, "Filter": Filter, "": trio_extreme, "aio": aio, "blocking": blocking}


def test_their_names_are_their_methods_and_classes():
    kinds = (official.KurrentDBClient, official.AsyncKurrentDBClient)
    methods = {name for kind in kinds for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")}
    named = {name for theirs, _ in ROWS for name in re.findall(r"`(\w+)`", theirs)}
    assert methods - named == set()
    assert named - methods - {*dir(official), *dir(official.exceptions)} == set()


def test_our_calls_exist_and_take_these_arguments():
    calls = [call for _, ours in ROWS for call in re.findall(r"`(?:(\w+)\.)?(\w+)\((.*?)\)`", ours)]
    assert len(calls) > 40
    for owner, name, text in calls:
        arguments = text.split(", ") if text else []
        positional = [None] * (owner in ("conn", "admin")) + [one for one in arguments if "=" not in one]
        keywords = dict.fromkeys(one.partition("=")[0] for one in arguments if "=" in one)
        inspect.signature(getattr(OWNERS[owner], name)).bind(*positional, **keywords)


def test_our_classes_exist():
    classes = {name for _, ours in ROWS for name in re.findall(r"`([A-Z]\w+)`", ours)}
    assert len(classes) > 5
    assert classes - {*trio_extreme.__all__} == set()
