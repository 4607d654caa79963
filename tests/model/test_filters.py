"""Filters: their fields, invalid ones, and matching in the client."""

from dataclasses import FrozenInstanceError

import pytest

from trio_extreme import Filter, InvalidArgument

SAYINGS = {
    "Filter.by_stream('order-')": lambda: Filter.by_stream("order-"),
    "Filter.by_stream('order-', 'customer-')": lambda: Filter.by_stream("order-", "customer-"),
    "Filter.by_stream(regex='^(a|b)')": lambda: Filter.by_stream(regex="^(a|b)"),
    "Filter.by_type('Person', 'Ž')": lambda: Filter.by_type("Person", "Ž"),
    "Filter.by_type(regex='Created$')": lambda: Filter.by_type(regex="Created$"),
    "Filter.exclude_system()": Filter.exclude_system,
}
each = pytest.mark.parametrize("said", SAYINGS)


@each
def test_says_what_it_is(said):
    chosen = SAYINGS[said]()
    assert repr(chosen) == said
    assert eval(said) == chosen  # noqa: S307 - a repr of ours, from above


@each
def test_equal_by_value_and_frozen(said):
    chosen = SAYINGS[said]()
    assert chosen == SAYINGS[said]()
    assert hash(chosen) == hash(SAYINGS[said]())
    assert [other for other in SAYINGS if SAYINGS[other]() == chosen] == [said]
    with pytest.raises(FrozenInstanceError):
        chosen.regex = "another"


def test_fields():
    chosen = Filter.by_stream("a", "b")
    assert (chosen.by, chosen.prefixes, chosen.regex) == ("stream", ("a", "b"), None)
    chosen = Filter.by_type(regex="^a")
    assert (chosen.by, chosen.prefixes, chosen.regex) == ("type", (), "^a")
    # .NET clients send the same expression: docs/protocol.md, 3.7.
    assert Filter.exclude_system() == Filter("type", regex=r"^[^\$].*")


WRONG = {
    "nothing": (Filter.by_stream, r"^filter: give either prefixes or regex=, not neither"),
    "both": (lambda: Filter.by_type("a", regex="b"), r"^filter: give either prefixes or regex=, not both"),
    "an empty prefix": (lambda: Filter.by_type("a", ""), r"^prefixes: a prefix must be .*, not ''"),
    "a list of prefixes": (
        lambda: Filter.by_type(["a"]),
        r"^prefixes: a prefix must be .*, not \['a'\]",
    ),
    "bytes": (lambda: Filter.by_stream(b"a"), r"^prefixes: a prefix must be .*, not b'a'"),
    "half a character": (lambda: Filter.by_stream("\ud800"), r"^prefixes: half of a surrogate pair"),
    "an empty expression": (
        lambda: Filter.by_stream(regex=""),
        r"^regex: a regular expression .*, not ''",
    ),
    "an expression of bytes": (
        lambda: Filter.by_stream(regex=b"a"),
        r"^regex: a regular expression .*, not b'a'",
    ),
    "half a character in it": (lambda: Filter.by_stream(regex="\ud800"), r"^regex: half of a surrogate pair"),
    "letters for prefixes": (
        lambda: Filter("type", "ab"),
        r"^prefixes must be a tuple, not 'ab'; or write Filter\.by_type",
    ),
    "by what": (lambda: Filter("data", ("a",)), r"^by must be 'stream' or 'type', not 'data'"),
}


@pytest.mark.parametrize("name", WRONG)
def test_what_cannot_be_meant(name):
    make, message = WRONG[name]
    with pytest.raises(InvalidArgument, match=message):
        make()


NAMES = ["order-1", "customer-1", "reorder-1", "$ce-order", "", "Order-1", "ordéř"]


@pytest.mark.parametrize(
    ("filter", "chosen"),
    [
        (Filter.by_stream("order-", "cust"), ["order-1", "customer-1"]),
        (Filter.by_type("$"), ["$ce-order"]),
        (Filter.by_type("ordé"), ["ordéř"]),
        # Found anywhere, unless it says where.
        (Filter.by_stream(regex="order"), ["order-1", "reorder-1", "$ce-order"]),
        (Filter.by_stream(regex="^order"), ["order-1"]),
        (Filter.by_stream(regex="(?i)^order-[0-9]$"), ["order-1", "Order-1"]),
        # Dots and stars of a prefix mean themselves.
        (Filter.by_stream("o.*"), []),
        (Filter.exclude_system(), ["order-1", "customer-1", "reorder-1", "Order-1", "ordéř"]),
    ],
)
def test_chooses(filter, chosen):
    assert [name for name in NAMES if filter.chooser()(name)] == chosen


@pytest.mark.parametrize("regex", ["(?<year>[0-9]+)", r"\p{Lu}", "a(", "a{99999999999}"])
def test_what_only_dotnet_can_compile_is_no_mistake_until_it_is_done_here(regex):
    chosen = Filter.by_type(regex=regex)
    with pytest.raises(InvalidArgument, match=r"^regex: Python cannot compile .* \(.*older than 20\.6"):
        chosen.chooser()
