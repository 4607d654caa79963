"""Filters: their fields, invalid ones, and matching in the client."""

from dataclasses import FrozenInstanceError

import pytest

from trio_extreme import Filter, InvalidArgument

FILTERS = {
    "Filter.by_stream('order-')": Filter("stream", ("order-",)),
    "Filter.by_stream('order-', 'customer-')": Filter("stream", ("order-", "customer-")),
    "Filter.by_stream(regex='^(a|b)')": Filter("stream", regex="^(a|b)"),
    "Filter.by_type('Person', 'Ž')": Filter("type", ("Person", "Ž")),
    "Filter.by_type(regex='Created$')": Filter("type", regex="Created$"),
    # .NET clients send the same expression: docs/internals/protocol.md, 3.7.
    "Filter.exclude_system()": Filter("type", regex=r"^[^\$].*"),
}


@pytest.mark.parametrize("source", FILTERS)
def test_a_filter_is_a_frozen_value_whose_repr_creates_it(source):
    created = eval(source)  # noqa: S307 - from the table above
    assert (repr(created), hash(created)) == (source, hash(FILTERS[source]))
    assert [other for other in FILTERS if FILTERS[other] == created] == [source]
    with pytest.raises(FrozenInstanceError):
        created.regex = "another"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("type",), "filter: give either prefixes or regex=, not neither"),
        (("type", ("a",), "b"), "filter: give either prefixes or regex=, not both"),
        (("type", ("a", "")), "prefixes: a prefix must be .*, not ''"),
        (("type", (["a"],)), r"prefixes: a prefix must be .*, not \['a'\]"),
        (("type", (b"a",)), "prefixes: a prefix must be .*, not b'a'"),
        (("type", ("\ud800",)), "prefixes: half of a surrogate pair"),
        (("type", (), ""), "regex: a regular expression .*, not ''"),
        (("type", (), b"a"), "regex: a regular expression .*, not b'a'"),
        (("type", (), "\ud800"), "regex: half of a surrogate pair"),
        (("type", "ab"), r"prefixes must be a tuple, not 'ab'; or write Filter\.by_type"),
        (("data", ("a",)), "by must be 'stream', 'type' or 'index', not 'data'"),
    ],
)
def test_invalid_filters_are_refused(arguments, message):
    with pytest.raises(InvalidArgument, match=f"^{message}"):
        Filter(*arguments)


NAMES = ["order-1", "customer-1", "reorder-1", "$ce-order", "", "Order-1", "ordéř"]


@pytest.mark.parametrize(
    ("filter", "chosen"),
    [
        (Filter.by_stream("order-", "cust"), ["order-1", "customer-1"]),
        (Filter.by_type("$"), ["$ce-order"]),
        (Filter.by_type("ordé"), ["ordéř"]),
        # An expression matches anywhere, unless it is anchored.
        (Filter.by_stream(regex="order"), ["order-1", "reorder-1", "$ce-order"]),
        (Filter.by_stream(regex="^order"), ["order-1"]),
        (Filter.by_stream(regex="(?i)^order-[0-9]$"), ["order-1", "Order-1"]),
        # Dots and stars of a prefix mean themselves. Another client can have stored a star in a group's filter.
        (Filter("stream", ("o.*",)), []),
        (Filter.exclude_system(), ["order-1", "customer-1", "reorder-1", "Order-1", "ordéř"]),
    ],
)
def test_matching_in_the_client(filter, chosen):
    assert [name for name in NAMES if filter.chooser()(name)] == chosen


@pytest.mark.parametrize("regex", ["(?<year>[0-9]+)", r"\p{Lu}", "a(", "a{99999999999}"])
def test_a_regex_that_python_cannot_compile_fails_only_if_the_client_filters(regex):
    chosen = Filter.by_type(regex=regex)
    with pytest.raises(InvalidArgument, match=r"^regex: Python cannot compile .* \(.*older than 20\.6"):
        chosen.chooser()
