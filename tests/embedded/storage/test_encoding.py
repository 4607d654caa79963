from hypothesis import given, strategies as st

from trio_extreme.embedded.storage.encoding import Form, encode
from trio_extreme.wire import schema

NUMBERS = st.sampled_from((None, -(2**31), -1, 0, 1, 2**63 - 1))
EVENTS = st.builds(schema.EventRecord, event_number=NUMBERS, data=st.none() | st.binary(max_size=2), created=NUMBERS)
PAGES = st.builds(
    schema.ReadStreamEventsCompleted,
    result=st.sampled_from((None, 0, 1)),
    next_event_number=NUMBERS,
    is_end_of_stream=st.none() | st.booleans(),
    error=st.sampled_from((None, "", "an error")),
    events=st.lists(st.builds(schema.ResolvedIndexedEvent, event=st.none() | EVENTS), max_size=2),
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
    found = []
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.message_type is None:
            found.append(value)
        elif hasattr(value, "DESCRIPTOR"):
            found += [message.HasField(field.name), *values(value)]
        else:
            found += [values(inner) for inner in value]
    return found


@given(page=PAGES)
def test_leaving_out_zeros_keeps_all_values(page):
    full = encode(page, Form())
    assert full == page.SerializePartialToString()
    thin = encode(page, Form(zeros=False))
    decoded = schema.ReadStreamEventsCompleted.FromString(thin)
    assert values(decoded) == values(schema.ReadStreamEventsCompleted.FromString(full))
    assert all(value for _, value in scalars(decoded))
    assert decoded.SerializePartialToString() == thin
