"""Header blocks that repeat are decoded once, and still follow HPACK's table."""

import hpack
import pytest
from hypothesis import given, strategies as st

from trio_extreme.grpc.header_blocks import HeaderDecoder

_HEADERS = st.dictionaries(st.sampled_from([":status", "date", "grpc-status"]), st.sampled_from(["0", "200", "x" * 70]))


@given(st.lists(st.one_of(_HEADERS, st.sampled_from([0, 120, 4096])), max_size=60))
def test_every_block_gives_the_fields_that_were_encoded(steps):
    encoder = hpack.Encoder()
    decoder = HeaderDecoder()
    for step in steps:
        if isinstance(step, int):
            encoder.header_table_size = step
            step = {}  # noqa: PLW2901 - the next block carries the new size
        headers = decoder.decode(encoder.encode(step))
        assert headers == step
        # A call adds its trailers to its headers.
        headers["more"] = "changed"


def test_the_same_bytes_mean_another_field_after_the_table_has_changed():
    encoder = hpack.Encoder()
    decoder = HeaderDecoder()
    for status in "0", "5":
        for _ in range(4):
            headers = decoder.decode(encoder.encode({"grpc-status": status}))
            assert headers == {"grpc-status": status}
            headers.clear()


def test_a_repeated_block_is_not_decoded_again(monkeypatch):
    decoder = HeaderDecoder()
    decoder.decode(b"\x88")
    monkeypatch.delattr(hpack.Decoder, "decode")
    assert decoder.decode(b"\x88") == {":status": "200"}
    with pytest.raises(AttributeError):
        decoder.decode(b"\x89")
