"""What a released version offers, every later one offers too."""

from __future__ import annotations

import json

import click
import pytest

from tests.interface.record import RELEASED, breaks, describe, describe_command, interface

INTENDED = {
    "the default of first_attempts changed": "opening_timeout limits opening unless first_attempts is set",
    "the default of keep_order changed": "the order of the log is one of the orders that were possible before",
}
"""Ends of lines that `breaks` yields, each with the reason why users have to live with it."""


@pytest.mark.parametrize("record", sorted(RELEASED.iterdir()), ids=lambda record: record.stem)
def test_everything_released_can_still_be_used(record):
    found = breaks(json.loads(record.read_text()), interface())
    assert [line for line in found if not line.endswith(tuple(INTENDED))] == []


def released(stream, events=(), *, count=1, **rest): ...


@pytest.mark.parametrize(
    ("today", "reason"),
    [
        ("stream, events=(), *, count=1, more=2, **rest", ""),
        ("stream, events=(), count=1, **rest", ""),
        ("events=(), *, count=1, **rest", "took the place"),
        ("stream, events=(), *, count=1", "unexpected keyword"),
        ("stream, events=(), *, count=2, **rest", "default of count"),
        ("stream, events=(), *, count, **rest", "default of count"),
        ("stream, events=(), *, count=1, more, **rest", "missing a required"),
        ("stream, *, events=(), count=1, **rest", "too many positional"),
        ("stream, more=0, events=(), *, count=1, **rest", "took the place"),
        ("stream, items=(), *, count=1, **rest", "took the place"),
        ("stream, events=(), /, *, count=1", "positional"),
    ],
)
def test_a_call_that_changed(today, reason):
    found = list(breaks(describe("call", released), {"call": today}))
    assert len(found) == bool(reason)
    assert all(reason in line for line in found)


class Base(ValueError):
    def __init__(self, stream):
        self.stream = stream


def test_a_base_class_that_went():
    (line,) = breaks({"Base is a ValueError": None}, describe("Base", type("Base", (KeyError,), {})))
    assert line == "Base is a ValueError is gone"


def command(*parameters):
    return describe_command("read", click.Command("read", params=list(parameters)))


def test_a_command_that_changed():
    stream, kind = click.Argument(["stream"]), click.Option(["--kind", "-k"], type=click.Choice(["a", "b"]))
    before = command(stream, kind)
    assert not list(breaks(before, command(stream, kind, click.Argument(["more"], required=False))))
    fewer = click.Option(["--kind"], type=click.Choice(["a"]))
    assert {line.partition(" is ")[0] for line in breaks(before, command(stream, fewer))} == {
        *("read --kind b", "read -k (1 value)", "read -k a", "read -k b")
    }
    needed = click.Option(["--kind", "-k"], type=click.Choice(["a", "b"]), required=True)
    for changed in (command(stream, needed), command(kind)):
        (line,) = breaks(before, changed)
        assert line.startswith("read(stream, *, kind=...) is ")
