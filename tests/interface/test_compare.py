"""Each kind of change is reported, and additions are not."""

import time
from abc import ABC, abstractmethod
from collections import namedtuple
from contextlib import asynccontextmanager, contextmanager
from dataclasses import field, make_dataclass
from enum import Enum
from math import inf

import click
import pytest

from tests.interface.compare import breaks
from tests.interface.record import describe, describe_command
from trio_extreme import ANY, END, NO_STREAM, START, Lost, Park, PersistentSettings, Reconnected, Retry, Skip


def differences(before, after):
    return list(breaks(describe("it", before), describe("it", after)))


def ours(kind):
    """Only the members of the package's classes are recorded."""
    kind.__module__ = "trio_extreme.somewhere"
    return kind


def with_members(*bases, **members):
    return ours(type("Kind", bases, members))


def released(stream, events=(), *, count=1, **rest): ...


@pytest.mark.parametrize(
    ("today", "reason"),
    [
        ("stream, events=(), *, count=1, more=2, **rest", None),
        ("stream, events=(), count=1, **rest", None),
        ("events=(), *, count=1, **rest", "took the place"),
        ("stream, events=(), *, count=1", "unexpected keyword"),
        ("stream, events=(), *, count=2, **rest", "the default of count was 1, and is 2"),
        ("stream, events=(), *, count, **rest", "missing a required"),
        ("stream, events=(), **rest", "the default of count was 1, and is gone"),
        ("stream, events=(), *, count=1, more, **rest", "missing a required"),
        ("stream, *, events=(), count=1, **rest", "too many positional"),
        ("stream, more=0, events=(), *, count=1, **rest", "took the place"),
        ("stream, items=(), *, count=1, **rest", "took the place"),
        ("stream, events=(), /, *, count=1", "positional"),
    ],
)
def test_a_call_that_changed(today, reason):
    found = list(breaks(describe("call", released), {"call": f"def({today})"}))
    assert reason in found[-1] if reason else not found


def test_one_difference_does_not_hide_another():
    assert differences(lambda a=1, b=2: 0, lambda c, a=3, b=4: 0) == [
        "it: the default of a was 1, and is 3",
        "it: the default of b was 2, and is 4",
        "it(a=1, b=2) is now (c, a=3, b=4): missing a required argument: 'c'",
    ]


@pytest.mark.parametrize(
    ("before", "after", "texts"),
    [
        (0, False, "0, and is False"),
        (None, False, "None, and is False"),
        (inf, 60, "inf, and is 60"),
        (ANY, NO_STREAM, "ExpectedVersion.ANY, and is ExpectedVersion.NO_STREAM"),
        (START, END, "START, and is END"),
        (time.time, time.monotonic, "time.time, and is time.monotonic"),
        (Retry(then=Park()), Retry(then=Skip()), "Retry(then=Park()), and is Retry(then=Skip())"),
        (
            PersistentSettings(),
            PersistentSettings(max_retry_count=1),
            "PersistentSettings(), and is PersistentSettings(max_retry_count=1)",
        ),
    ],
)
def test_a_default_that_changed(before, after, texts):
    assert differences(lambda a=before: 0, lambda a=after: 0) == [f"it: the default of a was {texts}"]


def test_the_factory_of_a_field_that_changed():
    before, after = (make_dataclass("Kind", [("a", object, field(default_factory=make))]) for make in (dict, list))
    assert differences(before, after) == ["it: the default of a was {}, and is []"]


def plain(self): ...
async def awaited(self): ...
def generator(self):
    yield


async def async_generator(self):  # noqa: ASYNC900 - it is never called
    yield


USES = {
    "def": plain,
    "async def": awaited,
    "async for": async_generator,
    "with": contextmanager(generator),
    "async with": asynccontextmanager(async_generator),
    "attribute": property(plain),
}


@pytest.mark.parametrize("before", USES)
def test_a_member_that_is_used_differently(before):
    for after in USES.keys() - {before}:
        found = differences(with_members(ping=USES[before]), with_members(ping=USES[after]))
        assert found[0] == f"it.ping was `{before}`, and is `{after}`"


@pytest.mark.parametrize(
    ("before", "after", "line"),
    [
        (with_members(ping=plain), with_members(pong=plain), "it.ping is gone"),
        (with_members(ValueError), with_members(KeyError), "it is a ValueError is gone"),
        ("$all", "all", "it was `= '$all'`, and is `= 'all'`"),
        (ours(Enum("Kind", {"A": 1})), ours(Enum("Kind", {"A": 2, "B": 1})), "it.A was `= 1`, and is `= 2`"),
        ({"5.0": 1}, {"5.1": 1}, "it['5.0'] is gone"),
        (Lost | Reconnected, Lost | None, "it can be Reconnected is gone"),
        (
            namedtuple("Kind", "a"),  # noqa: PYI024 - a class statement is no expression
            namedtuple("Kind", "a b", defaults=[0]),  # noqa: PYI024
            "it unpacks to was `= ['a']`, and is `= ['a', 'b']`",
        ),
        (
            with_members(ABC),
            with_members(ABC, load=abstractmethod(lambda self: 0)),
            "it leaves to subclasses was `= []`, and is `= ['load']`",
        ),
    ],
)
def test_a_class_or_a_value_that_changed(before, after, line):
    assert differences(before, after) == [line]


def test_an_error_may_get_another_base():
    assert differences(with_members(ValueError), with_members(KeyError, ValueError)) == []


def command(*parameters):
    return describe_command("read", click.Command("read", params=list(parameters)))


def test_the_arguments_of_a_command_that_changed():
    stream, more = click.Argument(["stream"]), click.Argument(["more"], required=False)
    assert not list(breaks(command(stream), command(stream, more)))
    for changed in (command(), command(more), command(stream, click.Option(["--kind"], required=True))):
        (line,) = breaks(command(stream), changed)
        assert line.startswith("read(stream) is now ")


@pytest.mark.parametrize(
    ("before", "after", "line"),
    [
        ({"param_decls": ["--kind", "-k"]}, {}, "read -k (1 value) is gone"),
        ({"type": click.Choice(["a", "b"])}, {"type": click.Choice(["a"])}, "read --kind b is gone"),
        ({"envvar": "KIND"}, {"envvar": "SORT"}, "read --kind (from KIND) is gone"),
        ({"multiple": True}, {}, "read --kind (repeated) is gone"),
        ({}, {"default": 0}, "read: the default of kind was None, and is 0"),
        ({"is_flag": True}, {"is_flag": True, "default": True}, "read: the default of kind was False, and is True"),
    ],
)
def test_an_option_that_changed(before, after, line):
    before, after = (command(click.Option(**{"param_decls": ["--kind"]} | options)) for options in (before, after))
    assert list(breaks(before, after)) == [line]
