"""The node answers a read of a stream in steps of 32 events, as real 23.10 and 26.1 do."""

import pytest
import trio

from tests.grpc.client import named, open_client, proposed, read_options
from trio_extreme import ANY, NewEvent
from trio_extreme.embedded.grpc import http2

FORWARDS = read_options("s", count=1000, control_option={"compatibility": 1})
BACKWARDS = FORWARDS | {"stream": named("s") | {"end": {}}, "read_direction": 1}


@pytest.fixture
def read_around(node, conn, monkeypatch):
    """Read 70 events, and make a change while the first step waits for the client."""
    monkeypatch.setattr(http2, "WINDOW", 65_536)

    async def read(options, change):
        async with open_client(node) as client:
            await client.append("s", *[proposed(bytes(5000)) for _ in range(70)])
            call = client.call("Streams/Read", listen=False)
            await call.send({"options": options}, end=True)
            await trio.sleep(1)
            await change()
            await call.listen()
        *events, last = call.answers
        return [int(answer["event"]["event"].get("stream_revision", 0)) for answer in events], last

    return read


@pytest.mark.parametrize(("options", "numbers"), [(FORWARDS, range(71)), (BACKWARDS, range(69, -1, -1))])
async def test_the_last_number_is_that_of_the_last_step(conn, read_around, options, numbers):
    result = await read_around(options, lambda: conn.append("s", NewEvent("Late")))
    assert result == (list(numbers), {"last_stream_position": "70"})


@pytest.mark.parametrize(
    ("options", "before", "numbers"),
    [(FORWARDS, 50, [*range(32), *range(50, 70)]), (FORWARDS, 70, range(32)), (BACKWARDS, 50, range(69, 37, -1))],
)
async def test_a_truncation_leaves_a_gap_or_ends_the_read_early(conn, read_around, options, before, numbers):
    result = await read_around(options, lambda: conn.update_metadata("s", truncate_before=before))
    assert result == (list(numbers), {"last_stream_position": "69"})


@pytest.mark.parametrize("options", [FORWARDS, BACKWARDS])
async def test_a_stream_can_be_missing_after_its_first_events(conn, read_around, options):
    numbers, last = await read_around(options, lambda: conn.delete_stream("s", expected=ANY))
    assert (len(numbers), list(last)) == (32, ["stream_not_found"])
