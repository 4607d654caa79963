"""Positions, credentials and notices."""

import operator
from typing import get_args

import pytest
from hypothesis import given, strategies as st

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.notices import CaughtUp, Change, Notice
from trio_extreme.model.values import MAX_NAME_SIZE, MAX_NUMBER, MAX_TOKEN_SIZE, Credentials, Position

numbers = st.integers(-1, MAX_NUMBER)
positions = st.builds(Position, numbers, numbers, st.booleans())

# Oldest first; the inclusive one stands before the event that may be there.
IN_ORDER = [
    Position(-1, -1),
    Position(0, 0, inclusive=True),
    Position(0, 0),
    Position(5, 4),
    Position(5, 5, inclusive=True),
    Position(5, 5),
    # The position after an event is sometimes (x, 0): pitfall 31.
    Position(10, 0),
    Position(10, 9),
    Position(MAX_NUMBER, MAX_NUMBER),
]


def test_positions_are_ordered():
    shuffled = IN_ORDER[1::2] + IN_ORDER[::2]
    assert sorted(shuffled) == IN_ORDER


@given(positions, positions)
def test_the_order_of_positions_is_total(first, second):
    assert (first < second) + (first > second) + (first == second) == 1
    assert (first <= second) == (not first > second)
    assert (first >= second) == (not first < second)


@given(positions)
def test_positions_come_back_from_their_text(position):
    assert Position.parse(str(position)) == position
    assert hash(Position.parse(str(position))) == hash(position)


@pytest.mark.parametrize("other", [5, None, "C:1/P:1", (1, 1, False)])
def test_a_position_cannot_be_compared_with_other_types(other):
    position = Position(1, 1)
    assert position != other
    for compare in (operator.lt, operator.le, operator.gt, operator.ge):
        with pytest.raises(TypeError, match="not supported between instances of"):
            compare(position, other)


def test_the_text_of_a_position():
    assert str(Position(1250, 1249)) == "C:1250/P:1249"
    assert str(Position(1250, 1249, inclusive=True)) == "C:1250/P:1249+"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "5",
        "C:1/P:",
        "C:1/P:2 ",
        "C:1/P:2++",
        "c:1/p:2",
        "C:1/P:2\n",
        # Digits of other scripts: int() would take them.
        "C:\u0663/P:\u0663",
        # Past 64 bits; past what int() converts at all.
        "C:9223372036854775808/P:0",
        "C:0/P:" + "9" * 5000,
    ],
)
def test_parse_refuses_other_texts(text):
    with pytest.raises(InvalidArgument, match="position must look like"):
        Position.parse(text)


def test_the_longest_credentials():
    assert len(Credentials("l" * MAX_NAME_SIZE, "\u00e9" * 127 + "p").login) == 255
    assert len(Credentials(token="t" * MAX_TOKEN_SIZE).token) == 32765


@pytest.mark.parametrize(
    ("login", "password", "token", "text"),
    [
        ("l" * 256, "secret", "", "username: 256 bytes of UTF-8; the protocol's limit is 255"),
        # If the length byte overflowed, servers would report a wrong password.
        ("l" * 300, "secret", "", "username: 300 bytes"),
        ("\u00e9" * 128, "secret", "", "username: 256 bytes"),
        ("l", "secret" * 50, "", "password: 300 bytes"),
        ("\ud800", "secret", "", "username: half of a surrogate pair"),
        ("l", "secret\ud800", "", "password: half of a surrogate pair"),
        ("", "", "secret" * 5462, "token must be ASCII and at most 32765 characters long; this one has 32772"),
        ("", "", "secr\u00e9t", "token must be ASCII"),
        ("", "", "", "credentials: give a login"),
        ("l", "secret", "secret", "credentials: give a login"),
        ("", "secret", "", "credentials: give a login"),
    ],
)
def test_invalid_credentials_are_refused_and_not_shown(login, password, token, text):
    with pytest.raises(InvalidArgument, match=text) as caught:
        Credentials(login, password, token)
    assert "secret" not in str(caught.value)
    assert caught.value.__cause__ is None


def test_repr_hides_secrets():
    assert repr(Credentials("admin", "secret")) == "Credentials('admin', …)"
    assert repr(Credentials(token="secret")) == "Credentials(token=…)"


def test_the_unions_of_notices_and_changes_are_complete():
    """Users rely on `isinstance(item, Notice)`."""
    notices = {"CaughtUp", "FellBehind", "Reconnected", "StreamMissing", "AheadOfServer", "Checkpoint"}
    assert {kind.__name__ for kind in get_args(Notice)} == notices
    assert {kind.__name__ for kind in get_args(Change)} == {"Connected", "Lost", "Reconnecting", "Redirected", "Closed"}
    assert isinstance(CaughtUp(), Notice)
    assert not isinstance("event", Notice)
