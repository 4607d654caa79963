"""Stream metadata and ACLs: validation, the stored JSON, and unreadable documents."""

import base64
import json
from datetime import timedelta
from math import inf, nan

import pytest
from hypothesis import given, strategies as st

from tests.conformance.recorded import VERSIONS, load
from trio_extreme import NO_STREAM, Acl, DefaultAcl, InvalidArgument, StreamMetadata
from trio_extreme.model.metadata import KEEP, NO_ACL, RIGHTS, dump, read_acl

DAY = timedelta(days=1)
FULL = StreamMetadata(
    max_age=7 * DAY,
    max_count=100,
    truncate_before=5,
    cache_control=timedelta(seconds=9),
    acl=Acl(read="$all", write=("jane", "staff"), delete=()),
    custom={"owner": "Pera Perić", "$tmp": True, "$later": [1, None, {"a": 0.5}]},
)
FULL_JSON = (
    '{"$maxCount":100,"$maxAge":604800,"$tb":5,"$cacheControl":9,'
    '"$acl":{"$r":"$all","$w":["jane","staff"],"$d":[]},'
    '"owner":"Pera Perić","$tmp":true,"$later":[1,null,{"a":0.5}]}'
).encode()


# --- arguments


def test_metadata_is_empty_by_default():
    nothing = StreamMetadata()
    assert (nothing.max_age, nothing.max_count, nothing.truncate_before, nothing.cache_control) == (None,) * 4
    assert (nothing.acl, nothing.custom, nothing.problem) == (Acl(), {}, None)
    assert nothing.version == NO_STREAM
    assert nothing.to_json() == b"{}"
    assert repr(nothing) == "StreamMetadata()"


REFUSED = [
    ({"max_age": 60}, "max_age must be a timedelta of whole seconds from 1 to 63,000,000,000, or None, not 60"),
    ({"max_age": timedelta()}, "max_age must be a timedelta"),
    ({"max_age": -DAY}, "max_age must be a timedelta"),
    ({"max_age": timedelta(seconds=1.5)}, "max_age must be a timedelta of whole seconds"),
    ({"max_age": timedelta(days=2027 * 365.25)}, "max_age must be a timedelta"),
    ({"cache_control": timedelta(milliseconds=1)}, "cache_control must be a timedelta"),
    ({"cache_control": timedelta(seconds=2**31)}, "cache_control must be a .* from 1 to 2,147,483,647"),
    ({"max_count": 0}, r"max_count must be a whole number from 1 to 2\*\*63 - 1, or None, not 0"),
    ({"max_count": 2**63}, "max_count must be a whole number"),
    ({"max_count": True}, "max_count must be a whole number"),
    ({"max_count": 1.0}, "max_count must be a whole number"),
    ({"truncate_before": -1}, r"truncate_before must be a whole number from 0 to 2\*\*63 - 1"),
    ({"acl": {"$r": "a"}}, "acl must be an Acl, not "),
    ({"custom": [1]}, r"custom must be a mapping of keys to JSON values, not \[1\]"),
    ({"custom": {1: 2}}, "custom: the key 1 must be a string"),
    ({"custom": {"$maxCount": 2}}, r"custom: '\$maxCount' has its own argument, max_count"),
    ({"custom": {"a": {1, 2}}}, "custom cannot be written as JSON: "),
    ({"custom": {"a": nan}}, "custom cannot be written as JSON: "),
    ({"custom": {"a": inf}}, "custom cannot be written as JSON: "),
]


@pytest.mark.parametrize(("arguments", "message"), REFUSED)
def test_values_that_servers_cannot_handle_are_refused(arguments, message):
    with pytest.raises(InvalidArgument, match=f"^{message}"):
        StreamMetadata(**arguments)


def test_nested_too_deeply():
    deep = None
    for _ in range(200_000):
        deep = [deep]
    with pytest.raises(InvalidArgument, match="custom cannot be written as JSON: "):
        StreamMetadata(custom={"a": deep})


def test_the_largest_values():
    most = StreamMetadata(max_age=timedelta(seconds=63_000_000_000), max_count=2**63 - 1, truncate_before=2**63 - 1)
    assert most.to_json() == (b'{"$maxCount":9223372036854775807,"$maxAge":63000000000,"$tb":9223372036854775807}')
    assert StreamMetadata.parse(most.to_json()) == most


def test_a_stored_max_age_that_makes_the_stream_unreadable_can_be_removed():
    stored = StreamMetadata.parse(b'{"$maxAge":100000000000,"$maxCount":3}')
    assert (stored.max_age, stored.problem) == (timedelta(seconds=100_000_000_000), None)
    assert stored.changed({"max_age": None}) == StreamMetadata(max_count=3)


def test_metadata_is_frozen_and_copies_custom():
    custom = {"a": 1}
    metadata = StreamMetadata(custom=custom)
    custom["a"] = 2
    assert metadata.custom == {"a": 1}
    with pytest.raises(AttributeError):
        metadata.max_count = 3


@pytest.mark.parametrize(
    "source",
    ["StreamMetadata(truncate_before=0, custom={'a': 1}, version=0)", "Acl()", "Acl(read=(), write=('a',))", "KEEP"],
)
def test_repr_shows_only_the_given_values(source):
    assert repr(eval(source)) == source  # noqa: S307 - from the list above


# --- stored JSON


def test_all_fields_survive_a_round_trip():
    assert FULL.to_json() == FULL_JSON
    assert StreamMetadata.parse(FULL_JSON, version=4) == FULL
    assert StreamMetadata.parse(FULL_JSON, version=4).version == 4
    assert StreamMetadata.parse(FULL_JSON).to_json() == FULL_JSON


def test_limits_without_an_effect_become_none():
    assert StreamMetadata.parse(b'{"$maxCount":0,"$maxAge":-1,"$cacheControl":0,"$tb":-1}') == StreamMetadata()


def test_unknown_keys_are_preserved():
    data = rb'{"$later":{"$r":1},"\ud800":"\udfff","n":1e-7,"big":%d}' % 10**40
    assert StreamMetadata.parse(data).replace(max_count=3).to_json() == b'{"$maxCount":3,' + data[1:]


@pytest.mark.parametrize(
    "text",
    [
        '\ufeff{"$maxCount":3}',
        '{"$maxCount":3,}',
        "{'$maxCount':3}",
        "{$maxCount:3}",
        '{"$maxCount":\t0x3}',
        '{"$maxCount":3} more',
        '{"$maxCount":3}, "text after the object"',
    ],
)
def test_json_that_servers_accept_although_it_is_invalid(text):
    """These texts are in the recordings `metadata_lenient` of all versions."""
    assert StreamMetadata.parse(text.encode()) == StreamMetadata(max_count=3)


def test_strings_in_lenient_json():
    data = rb"""{'a\\':'it\'s "so"', "b" : [true, 'x',], c: "tab	" ,}"""
    assert StreamMetadata.parse(data).custom == {"a\\": 'it\'s "so"', "b": [True, "x"], "c": "tab\t"}


UNREADABLE = {
    b"": "no JSON: Expecting value",
    b"not json": "no JSON: Expecting value",
    b'{/* three */"$maxCount":3}': "no JSON: Expecting property name",
    b'{"$maxCount":3': "no JSON: Expecting ',' delimiter",
    b'{"$maxCount":3 4}': "no JSON: Expecting ',' delimiter",
    b"\xff": "no JSON: it is not UTF-8",
    '{"$maxCount":3}'.encode("utf-16"): "no JSON: it is not UTF-8",
    b"[]": "no JSON object",
    b"3": "no JSON object",
    b'{"$maxCount":NaN}': "$maxCount must be an integer",
    b'{"$tb":-1e999}': "$tb must be an integer",
    b'{"a":%s}' % (b"9" * 5000): "Exceeds the limit",
    b"[" * 200_000: "it is nested too deeply",
    b'{"$maxCount":"3"}': "$maxCount must be an integer",
    b'{"$maxCount":null}': "$maxCount must be an integer",
    b'{"$maxCount":true}': "$maxCount must be an integer",
    b'{"$tb":1.0}': "$tb must be an integer",
    b'{"$tb":9223372036854775808}': "$tb must be an integer",
    b'{"$maxAge":922337203686}': "$maxAge must be an integer",
    b'{"$cacheControl":[]}': "$cacheControl must be an integer",
    b'{"$tmp":0}': "$tmp is neither true nor false",
    b'{"$acl":null}': "$acl is not an object",
    b'{"$acl":[]}': "$acl is not an object",
    b'{"$acl":{"$r":"a","$x":"b"}}': "$acl has an unknown right '$x'",
    b'{"$acl":{"$r":null}}': "$r in $acl is neither a role nor a list of roles",
    b'{"$acl":{"$mw":[1]}}': "$mw in $acl is neither a role nor a list of roles",
    b'{"$acl":{"$w":{"a":1}}}': "$w in $acl is neither a role nor a list of roles",
    b'{"$acl":{"$r":3}}': "$r in $acl is neither a role nor a list of roles",
}


@pytest.mark.parametrize("data", UNREADABLE, ids=lambda data: repr(data[:16]))
def test_unreadable_metadata_is_empty_and_has_a_problem(data):
    metadata = StreamMetadata.parse(data, version=3)
    assert metadata.problem.startswith(UNREADABLE[data])
    assert metadata.version == 3
    assert (metadata.max_count, metadata.acl, metadata.custom) == (None, Acl(), {})
    assert metadata != StreamMetadata()


def test_unreadable_metadata_cannot_be_changed_or_written():
    metadata = StreamMetadata.parse(b"not json", version=3)
    for attempt in (metadata.to_json, lambda: metadata.replace(max_count=3), lambda: metadata.changed({})):
        with pytest.raises(InvalidArgument, match=r"^metadata: .* a new StreamMetadata\(\) would overwrite it"):
            attempt()


@pytest.mark.parametrize("version", VERSIONS)
def test_recorded_metadata_is_parsed(version):
    """The metadata in the recordings, written again as other clients wrote it."""
    stored = [
        event
        for frame in load(version, "metadata").frames
        if frame.command == "WriteEvents"
        for event in (frame.message or {}).get("events", ())
        if event["event_type"] == "$metadata"
    ]
    parsed = [StreamMetadata.parse(base64.b64decode(event["data"])) for event in stored]
    assert [metadata.problem for metadata in parsed[:-1]] == [None] * 5
    assert parsed[-1].problem
    admins = ("$admins",)
    assert parsed[:4] == [
        StreamMetadata(max_count=3),
        StreamMetadata(truncate_before=9),
        StreamMetadata(max_age=timedelta(seconds=1)),
        StreamMetadata(acl=Acl(read=admins, write=admins, delete=admins, read_metadata=admins, write_metadata=admins)),
    ]
    # One role alone may be a list too; we write it as a string.
    assert parsed[3].to_json() == base64.b64decode(stored[3]["data"]).replace(b'["$admins"]', b'"$admins"')


# --- changes


def test_changes_keep_remove_and_set():
    changed = FULL.changed(
        {"max_count": 5, "max_age": None, "truncate_before": KEEP, "custom": {"owner": None, "team": "a"}, "acl": KEEP}
    )
    assert changed == FULL.replace(
        max_count=5, max_age=None, custom={"$tmp": True, "$later": FULL.custom["$later"], "team": "a"}
    )
    assert FULL.changed({"custom": None, "acl": None}) == FULL.replace(custom={}, acl=Acl())
    assert FULL.changed({"max_count": KEEP}) == FULL
    # A stored null does not remove its key.
    assert StreamMetadata(custom={"a": None}).changed({"custom": {"b": 1}}).custom == {"a": None, "b": 1}


# --- default rights


def test_default_rights_survive_a_round_trip():
    acl = DefaultAcl(user_streams=Acl(read="$all"), system_streams=Acl(read=("$ops", "jane")), custom={"a": 1})
    data = b'{"$userStreamAcl":{"$r":"$all"},"$systemStreamAcl":{"$r":["$ops","jane"]},"a":1}'
    assert acl.to_json() == data
    assert DefaultAcl.parse(data, version=2) == acl
    assert DefaultAcl.parse(data, version=2).version == 2
    assert DefaultAcl.parse(b"{}") == DefaultAcl()
    assert DefaultAcl().to_json() == b"{}"
    assert repr(DefaultAcl(system_streams=Acl(read="a"))) == "DefaultAcl(system_streams=Acl(read=('a',)))"


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (b"", "no JSON: Expecting value"),
        (b'{"$userStreamAcl":[]}', "$userStreamAcl is not an object"),
        (b'{"$systemStreamAcl":{"$r":5}}', "$r in $systemStreamAcl is neither a role nor a list of roles"),
        (b"[" * 200_000, "it is nested too deeply"),
    ],
    ids=["empty", "list", "number", "deep"],
)
def test_default_rights_that_cannot_be_read(data, problem):
    acl = DefaultAcl.parse(data, version=3)
    assert acl.problem.startswith(problem)
    assert (acl.user_streams, acl.system_streams, acl.version) == (Acl(), Acl(), 3)
    with pytest.raises(
        InvalidArgument, match=r"^acl: the stored JSON is invalid .* a new DefaultAcl\(\) would overwrite it"
    ):
        acl.to_json()


def test_invalid_default_rights_are_refused():
    with pytest.raises(InvalidArgument, match="user_streams must be an Acl, not 'a'"):
        DefaultAcl(user_streams="a")
    with pytest.raises(InvalidArgument, match=r"custom: '\$userStreamAcl' has its own argument"):
        DefaultAcl(custom={"$userStreamAcl": {}})


# --- generated values


TEXT = st.text(max_size=5)
ROLE = st.text(min_size=1, max_size=5)
ROLES = st.none() | ROLE | st.lists(ROLE, max_size=3)
ACLS = st.builds(Acl, read=ROLES, write=ROLES, delete=ROLES, read_metadata=ROLES, write_metadata=ROLES)
TIMES = st.none() | st.integers(1, 2**31 - 1).map(lambda seconds: timedelta(seconds=seconds))
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=5,
)
KEYS = TEXT.filter(lambda key: key not in {"$maxAge", "$maxCount", "$tb", "$cacheControl", "$acl", "$tmp"})
CUSTOM = st.dictionaries(KEYS, VALUES, max_size=3)


@given(
    st.builds(
        StreamMetadata,
        max_age=TIMES,
        max_count=st.none() | st.integers(1, 2**63 - 1),
        truncate_before=st.none() | st.integers(0, 2**63 - 1),
        cache_control=TIMES,
        acl=ACLS,
        custom=CUSTOM,
    )
)
def test_any_metadata_survives_a_round_trip(metadata):
    assert StreamMetadata.parse(metadata.to_json()) == metadata


@given(st.binary() | VALUES.map(lambda value: json.dumps(value).encode()) | CUSTOM.map(dump), st.booleans())
def test_parse_never_raises(data, is_json):
    for document in (StreamMetadata.parse(data, is_json=is_json), DefaultAcl.parse(data)):
        # Every readable document survives a round trip.
        if document.problem is None:
            assert type(document).parse(document.to_json()) == document


# --- ACLs


def test_an_unset_right_differs_from_one_without_roles():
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


def test_replace_changes_and_checks_single_rights():
    acl = Acl(read="a", write="b")
    assert acl.replace(read=None, delete="c") == Acl(write="b", delete="c")
    with pytest.raises(InvalidArgument, match=r"^read must be the name"):
        acl.replace(read=5)
    with pytest.raises(TypeError):
        acl.replace(reed="a")


def test_an_acl_is_frozen_and_hashable():
    with pytest.raises(AttributeError):
        Acl().read = ("a",)
    assert len({Acl(read="a"), Acl(read=["a"]), NO_ACL}) == 2


def test_a_stored_acl_is_parsed():
    assert read_acl("$acl", {"$r": "a", "$mw": ["b", "c"], "$d": []}) == Acl(
        read="a", write_metadata=["b", "c"], delete=()
    )
    # Servers accept an empty role and obey the rest.
    assert read_acl("$acl", {"$r": "", "$w": "a"}).read == ("",)


def test_ordinary_metadata_keeps_no_second_copy_of_its_values():
    metadata = StreamMetadata.parse(b'{"owner": "ana", "share": 0.5}')
    assert vars(metadata) == vars(StreamMetadata(custom={"owner": "ana", "share": 0.5}))


def test_the_last_of_two_members_with_one_key_is_written_back():
    assert StreamMetadata.parse(b'{"a":0.10000000000000000001,"a":0.1}').to_json() == b'{"a":0.1}'
