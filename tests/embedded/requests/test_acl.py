import pytest

from trio_extreme.embedded.requests.acl import DEFAULT_USERS, User, authenticate, with_default_users
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.values import Credentials


def test_the_repr_shows_groups_as_a_tuple_and_no_password():
    assert "changeit" not in repr(DEFAULT_USERS)
    assert repr(User("secret", ["staff"])) == "User(groups=('staff',))"


def test_a_password_must_match_exactly():
    users = {"jane": User("ž" * 127)}
    assert authenticate(users, Credentials("jane", "ž" * 127)) is not None
    for password in ("", "ž" * 126, "ž" * 126 + "z"):
        assert authenticate(users, Credentials("jane", password)) is None
    # The dummy password for unknown logins must not work.
    assert authenticate(users, Credentials("nobody", "nobody has this one")) is None


def test_accounts_are_added_to_those_of_a_new_server():
    users = with_default_users({"jane": User("secret"), "ops": User("other"), "admin": User("more", ("staff",))})
    assert users == {
        "admin": User("more", ("staff",)),
        # A new password keeps the default groups.
        "ops": User("other", ("$ops",)),
        "jane": User("secret"),
    }
    assert with_default_users({}) == DEFAULT_USERS


@pytest.mark.parametrize("groups", ["staff", ("",), ("a", 5), (None,)])
def test_an_invalid_group_is_refused(groups):
    with pytest.raises(InvalidArgument, match=r"^groups: must be a tuple of names"):
        User("secret", groups)


@pytest.mark.parametrize("password", ["ž" * 128, b"secret", None, "\ud800"])
def test_an_invalid_password_is_refused_and_not_shown(password):
    with pytest.raises(InvalidArgument, match=r"^password: ") as info:
        User(password)
    assert "secret" not in str(info.value)


@pytest.mark.parametrize(
    ("users", "text"),
    [
        ({"jane": "secret"}, "users: the account of 'jane' is a str; give a User"),
        ({"": User("secret")}, "credentials: give a login"),
        ({"j" * 256: User("secret")}, "username: 256 bytes"),
    ],
)
def test_an_invalid_account_is_refused_without_its_password(users, text):
    with pytest.raises(InvalidArgument, match=f"^{text}") as info:
        with_default_users(users)
    assert "secret" not in str(info.value)
