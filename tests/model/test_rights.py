"""The rights on a stream: what is given, what is stored, and what nobody means."""

import pytest

from trio_extreme import Acl, InvalidArgument
from trio_extreme.model.metadata import NO_ACL, RIGHTS, read_acl


def test_nothing_said_is_not_the_same_as_nobody():
    assert Acl().read is None
    assert Acl(read=()).read == ()
    assert Acl() != Acl(read=())
    assert not Acl()
    assert Acl(delete=[])
    assert (Acl().members(), Acl(read=()).members()) == ({}, {"$r": []})


def test_one_role_or_several():
    acl = Acl(read="$all", write=["jane", "staff"], delete=iter(("$admins",)))
    assert (acl.read, acl.write, acl.delete) == (("$all",), ("jane", "staff"), ("$admins",))
    assert acl == Acl(read=["$all"], write=("jane", "staff"), delete="$admins")
    assert acl.members() == {"$r": "$all", "$w": ["jane", "staff"], "$d": "$admins"}


def test_every_right_has_its_key():
    acl = Acl(**{right: f"by-{key}" for right, key in RIGHTS.items()})
    assert acl.members() == {key: f"by-{key}" for key in ("$r", "$w", "$d", "$mr", "$mw")}


@pytest.mark.parametrize("roles", ["", [""], ["jane", ""], 5, [5], b"jane", True])
def test_roles_are_names(roles):
    for right in RIGHTS:
        with pytest.raises(InvalidArgument, match=f"^{right} must be the name of a user or a group"):
            Acl(**{right: roles})


def test_what_changes():
    acl = Acl(read="a", write="b")
    assert acl.replace(read=None, delete="c") == Acl(write="b", delete="c")
    with pytest.raises(InvalidArgument, match=r"^read must be the name"):
        acl.replace(read=5)
    with pytest.raises(TypeError):
        acl.replace(reed="a")


def test_its_repr_is_what_makes_it():
    for acl in (Acl(), Acl(read=()), Acl(write="a", read_metadata=("b", "c"))):
        assert eval(repr(acl), {"Acl": Acl}) == acl  # noqa: S307 - our own text
    assert repr(Acl(read="a")) == "Acl(read=('a',))"


def test_it_cannot_be_changed():
    with pytest.raises(AttributeError):
        Acl().read = ("a",)
    assert len({Acl(read="a"), Acl(read=["a"]), NO_ACL}) == 2


def test_what_is_stored():
    assert read_acl("$acl", {"$r": "a", "$mw": ["b", "c"], "$d": []}) == Acl(
        read="a", write_metadata=["b", "c"], delete=()
    )
    # A role that nobody can have is one all the same: servers obey the rest.
    assert read_acl("$acl", {"$r": "", "$w": "a"}).read == ("",)


@pytest.mark.parametrize(
    ("members", "problem"),
    [
        (None, "$acl is not an object"),
        ([], "$acl is not an object"),
        ({"$r": None}, "$r in $acl is neither a role nor a list of roles"),
        ({"$mw": [1]}, "$mw in $acl is neither a role nor a list of roles"),
        ({"$w": {"a": 1}}, "$w in $acl is neither a role nor a list of roles"),
        ({"$r": "a", "$x": "b"}, "$acl has an unknown right '$x'"),
    ],
)
def test_what_servers_do_not_take_for_rights(members, problem):
    with pytest.raises(ValueError, match=r"\$acl") as info:
        read_acl("$acl", members)
    assert str(info.value) == problem
