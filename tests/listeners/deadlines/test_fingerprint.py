"""Which deploys make a `Deadlines` read all streams again."""

import os
import subprocess
import sys
from types import ModuleType

import pytest

from tests.support.pages import ROOT
from trio_extreme.listeners.deadlines.fingerprint import fingerprint_of

HELPERS = """
import functools
EXTRA, UNUSED = 1, 1

@functools.cache
def extra():
    return EXTRA
"""
DOMAIN = """
import enum, logging, os, re
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property, partial, singledispatch
from typing import Annotated, Literal, NamedTuple
from zoneinfo import ZoneInfo
from pydantic import BaseModel, Field, field_validator
import helpers
from trio_extreme import EventTypes

GRACE = timedelta(days=int(os.environ.get("GRACE", 3)))
ZONE, CODES, logger = ZoneInfo("Europe/Berlin"), {"a", "b", "c", "d"}, logging.getLogger("shop")

class Kind(enum.Enum):
    SHORT = 7

class Span(NamedTuple):
    weeks: int = 2

class Terms(BaseModel):
    days: Annotated[int, Field(gt=0)] = 14
    tag: Literal["terms"] = "terms"

    @field_validator("days")
    @classmethod
    def round(cls, days):
        return days // 1

    def length(self):
        return timedelta(days=self.days)

type MaybeTerms = Terms | None

@dataclass(frozen=True, slots=True)
class Lent:
    at: datetime
    terms: list[MaybeTerms] = field(default_factory=list)
    renewals: int = 5

class Loan:
    @property
    def end(self):
        return self.at + GRACE

    @cached_property
    def fee(self):
        return 11

@singledispatch
def apply(event, state):
    return state

@apply.register
def _(event: Lent, state):
    return state or 21

def evolve(state, event):
    return apply(event, state)

def make_due(hours):
    def due(state, minutes=30):
        logger.debug("due")
        if re.match("x+", state.code) or state.code in CODES or state.kind in {Kind.SHORT.name, "e", "f"}:
            return state.end.astimezone(ZONE) + timedelta(Span().weeks, hours, minutes) * helpers.extra()
        return None
    return due

def unrelated():
    return 40

types = EventTypes()
types.add(Lent, older={"Old": lambda data: data | {"renewals": 9}})
ROOTS = partial(make_due(12), minutes=31), Loan, evolve, types
"""


def fingerprint(monkeypatch, old="", new=""):
    assert not old or (HELPERS + DOMAIN).count(old) == 1
    for name, source in ("helpers", HELPERS), ("domain", DOMAIN):
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        exec(source.replace(old, new), vars(module))  # noqa: S102 - a deploy
    return fingerprint_of(*module.ROOTS)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"GRACE", 3', '"GRACE", 4'),
        ("Berlin", "London"),
        ('"c", "d"', '"c"'),
        ("SHORT = 7", "SHORT = 8"),
        ("weeks: int = 2", "weeks: int = 3"),
        ("= 14", "= 15"),
        ("days // 1", "days // 7"),
        ("days=self.days", "hours=self.days"),
        ("renewals: int = 5", "renewals: int = 6"),
        ("at + GRACE", "at - GRACE"),
        ("return 11", "return 12"),
        ("or 21", "or 22"),
        ("minutes=30", "minutes=29"),
        ("minutes=31", "minutes=32"),
        ("make_due(12)", "make_due(13)"),
        ('"renewals": 9', '"renewals": 8'),
        ("EXTRA, UNUSED = 1, 1", "EXTRA, UNUSED = 2, 1"),
    ],
)
def test_it_changes_with_all_that_the_functions_can_reach(monkeypatch, old, new):
    assert fingerprint(monkeypatch) == fingerprint(monkeypatch) != fingerprint(monkeypatch, old, new)


@pytest.mark.parametrize(
    ("old", "new"),
    [("return 40", "return 41"), ("UNUSED = 1, 1", "UNUSED = 1, 2"), ("class Kind", "# A comment.\n\nclass Kind")],
)
def test_it_ignores_other_code(monkeypatch, old, new):
    assert fingerprint(monkeypatch) == fingerprint(monkeypatch, old, new)


def test_it_covers_variables_that_a_function_reads_itself(monkeypatch):
    functions = [lambda: os.environ["GRACE"], lambda: os.getenv("GRACE")]
    before = list(map(fingerprint_of, functions))
    monkeypatch.setenv("GRACE", "9")
    assert not set(before) & set(map(fingerprint_of, functions))


def test_code_that_cannot_be_followed_always_counts_as_changed():
    def importing():
        from tests.support import helpers  # noqa: PLC0415 - the subject

        return helpers

    for root in importing, [[] for _ in range(100_001)]:
        assert fingerprint_of(root) != fingerprint_of(root)


def test_replicas_of_one_release_agree(tmp_path):
    (tmp_path / "helpers.py").write_text(HELPERS, "utf-8")
    (tmp_path / "domain.py").write_text(DOMAIN, "utf-8")
    program = f"import domain, {fingerprint_of.__module__} as it; print(it.fingerprint_of(*domain.ROOTS))"
    found = set()
    # The second process loads the bytecode that the first has written, and has used the code.
    for seed, use in ("1", ""), ("2", "import domain; domain.evolve(0, domain.Terms()); domain.helpers.extra(); "):
        variables = os.environ | {"PYTHONHASHSEED": seed, "PYTHONDONTWRITEBYTECODE": "", "PYTHONPATH": str(ROOT)}
        found.add(subprocess.check_output([sys.executable, "-c", use + program], cwd=tmp_path, env=variables))
    assert len(found) == 1
