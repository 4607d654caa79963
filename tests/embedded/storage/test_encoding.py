from hypothesis import given, strategies as st

from trio_extreme.embedded.storage.encoding import Form, encode
from trio_extreme.wire import schema

NUMBERS = st.sampled_from((-(2**31), -1, 0, 1, 2**63 - 1))
PAGES = st.builds(
    schema.ReadStreamEventsCompleted,
    result=st.none() | st.sampled_from((0, 1)),
    next_event_number=st.none() | NUMBERS,
    is_end_of_stream=st.none() | st.booleans(),
    error=st.none() | st.sampled_from(("", "an error")),
    events=st.lists(
        st.builds(
            schema.ResolvedIndexedEvent,
            event=st.none()
            | st.builds(
                schema.EventRecord,
                event_number=st.none() | NUMBERS,
                data=st.none() | st.binary(max_size=2),
                created=st.none() | NUMBERS,
            ),
        ),
        max_size=2,
    ),
)


def scalars(message):
    """Yield the name and value of each scalar field that is present, recursively."""
    for field, value in message.ListFields():
        if field.message_type is None:
            yield field.name, value
        else:
            for inner in [value] if hasattr(value, "DESCRIPTOR") else value:
                yield from scalars(inner)


def values(message):
    """Return the values of all fields, including defaults."""
    said = []
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.message_type is None:
            said.append(value)
        elif hasattr(value, "DESCRIPTOR"):
            said += [message.HasField(field.name), *values(value)]
        else:
            said += [values(inner) for inner in value]
    return said


@given(page=PAGES)
def test_without_zeros_the_same_is_said_in_fewer_bytes(page):
    full = encode(page, Form())
    assert full == page.SerializePartialToString()
    thin = encode(page, Form(zeros=False))
    decoded = schema.ReadStreamEventsCompleted.FromString(thin)
    assert values(decoded) == values(schema.ReadStreamEventsCompleted.FromString(full))
    assert all(value for _, value in scalars(decoded))
    assert decoded.SerializePartialToString() == thin
