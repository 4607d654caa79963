import pytest
from hypothesis import given, strategies as st

from tests.support.helpers import new_events
from trio_extreme import AccessDenied, Credentials, NewEvent, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.embedded.storage.metadata import (
    NO_METADATA,
    Metadata,
    parse_metadata,
    parse_settings,
    split_metastream,
    with_truncate_before,
)

DEEP = 200_000
LIMITS = (b"$maxCount", b"$maxAge", b"$tb")


@pytest.mark.parametrize(
    "data",
    [b"", b"no json", b"\xff", b"[]", b'"text"', b"3", b"[" * DEEP, b'{"a":' * DEEP, b'{"a":%s}' % (b"9" * 5000)],
    ids=lambda data: repr(data[:8]),
)
def test_data_that_is_no_json_object_is_no_metadata(data):
    assert parse_metadata(data) == NO_METADATA
    assert parse_settings(data) == ({}, {})
    assert with_truncate_before(data, 1) is None


@pytest.mark.parametrize(
    "member",
    [
        *(b'"$maxAge":"60"', b'"$tb":1.5', b'"$maxCount":true', b'"$cacheControl":"1"', b'"$tmp":1', b'"open":{'),
        *(b'"$acl":' + acl for acl in (b"[]", b'{"$r":1}', b'{"$r":[1]}', b'{"$w":null}', b'{"$x":"a"}')),
        *(b'"%s":null' % key for key in (*LIMITS, b"$cacheControl", b"$acl", b"$tmp")),
        *(b'"%s":%d' % (key, number) for key in LIMITS for number in (2**63, -(2**63) - 1, 10**30)),
    ],
)
def test_one_invalid_value_makes_all_metadata_empty(member):
    assert parse_metadata(b'{"$maxCount":3,"$acl":{"$r":"me"},%s}' % member) == NO_METADATA


def test_an_unknown_right_makes_all_settings_empty():
    assert parse_settings(b'{"$userStreamAcl":{"$r":"a"},"$systemStreamAcl":{"$x":"a"}}') == ({}, {})


def test_an_age_beyond_the_longest_time_of_servers_makes_all_metadata_empty():
    assert parse_metadata(b'{"$maxAge":922337203685}').max_age == 922_337_203_685
    assert parse_metadata(b'{"$maxCount":3,"$maxAge":922337203686}') == NO_METADATA


def test_invalid_utf_8_is_replaced_and_a_byte_order_mark_skipped():
    assert parse_metadata(b'\xef\xbb\xbf{"$maxCount":3,"a":"\xff"}') == Metadata(3)
    assert parse_metadata('{"$maxCount":3}'.encode("utf-16")) == NO_METADATA


def test_a_lone_surrogate_stays_escaped():
    data = rb'{"\\\udfff":"\ud800","$tb":5}'
    assert with_truncate_before(data, 9) == data.replace(b"5", b"9")
    assert with_truncate_before(rb'{"a":"\ud83d\ude00"}', 9) == '{"a":"😀","$tb":9}'.encode()


@pytest.mark.parametrize("depth", range(3))
@pytest.mark.parametrize("stream", ["", "x", "$", "$x", "x$$"])
def test_metastream_prefixes_are_counted_and_removed(depth, stream):
    assert split_metastream("$$" * depth + stream) == (depth, stream)


@given(st.binary())
def test_random_bytes_raise_nothing(data):
    parse_metadata(data)
    parse_settings(data)
    with_truncate_before(data, 0)


def test_lenient_json_has_arrays_words_and_escapes_but_needs_colons_and_commas():
    assert with_truncate_before(rb"{a:[null,'\u0041\n',[],],}", 1) == rb'{"a":[null,"A\n",[]],"$tb":1}'
    assert with_truncate_before(b"{a 1}", 1) is with_truncate_before(b"{a:[1 2]}", 1) is None


@pytest.mark.parametrize(
    "member", [b'"a":+1', b'"a":1_0', b'"a":-0x1', b'"a":inf', rb'"a":"\x"', rb"'a':'\u12'", b"a-b.c:1", b'"a":[01.5]']
)
async def test_a_file_keeps_an_acl_and_a_limit_whose_spelling_only_the_node_reads(member, tmp_path):
    metadata = NewEvent("$metadata", b'{"$maxCount":002,"$acl":{"$r":"$admins"},%s}' % member, is_json=True)
    async with open_node(path=tmp_path / "node.db") as node, open_connection(node.settings) as conn:
        await conn.append("people", new_events(5))
        await conn.append("$$people", metadata)
    async with open_node(path=tmp_path / "node.db") as node, open_connection(node.settings) as conn:
        assert [event.number async for event in conn.read_stream("people")] == [3, 4]
        with pytest.raises(AccessDenied):
            await conn.read_event("people", 4, credentials=Credentials("ops", "changeit"))
