"""protobuf reads the node's encoding of a state as the value that it would have built itself."""

from google.protobuf.json_format import ParseDict
from google.protobuf.struct_pb2 import ListValue
from hypothesis import example, given, strategies as st

from trio_extreme.embedded.grpc.values import encode_as_first_field

SCALARS = st.none() | st.booleans() | st.integers(-(2**53), 2**53) | st.floats(allow_nan=False) | st.text()


@given(st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=10))
@example({"": [{}, [], "", 0, False, None], "ü": ["x" * size for size in (125, 126, 20_000)]})
def test_any_json_value(value):
    assert ListValue.FromString(encode_as_first_field(value)) == ParseDict([value], ListValue())
