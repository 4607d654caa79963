"""Reads and subscriptions over gRPC, where the recordings show nothing, or the replay ignores their texts."""

import pytest
import trio

from tests.grpc.client import named, proposed, read_options

IDS = {"uuid_option": {"string": {}}}
UNFILTERED = {"no_filter": {}, **IDS}
FILTERED = {"filter": {"event_type": {"prefix": ["wanted"]}, "max": 5, "checkpointIntervalMultiplier": 2}, **IDS}


def at(position):
    return {"all": {"position": {"commit_position": int(position), "prepare_position": int(position)}}}


async def subscribe(client, **options):
    call = client.call("Streams/Read")
    await call.send({"options": {"subscription": {}, **options}}, end=True)
    await trio.sleep(1)
    return call


async def outline(call):
    """Return a letter for each answer so far: s for the confirmation, e, c for a checkpoint, and ! for "caught up"."""
    await trio.sleep(1)
    letters = {"confirmation": "s", "event": "e", "checkpoint": "c", "caught_up": "!"}
    return "".join(letters[kind] for answer in call.answers for kind in answer)


@pytest.mark.parametrize(("version", "at_the_end"), [("23.10", "!"), ("26.1", "c!")])
async def test_a_filter_has_a_checkpoint_for_each_interval(client, at_the_end):
    events = [proposed(type="wanted" if number in (9, 10) else "other") for number in range(35)]
    await client.append("s", *events)
    call = await subscribe(client, all={"start": {}}, **FILTERED)
    assert await outline(call) == f"sececc{at_the_end}"
    tenth = call.answers[1]["event"]["commit_position"]
    assert call.answers[2]["checkpoint"]["commit_position"] == tenth
    call.answers.clear()
    await client.append("s", *[proposed() for _ in range(30)])
    assert await outline(call) == "ccc"


@pytest.mark.parametrize(
    ("version", "options", "text"),
    [
        ("23.10", UNFILTERED, "Unexpected ReadAllResult: Error"),
        ("23.10", FILTERED, "Unexpected FilteredReadAllResult: Error"),
        ("26.1", UNFILTERED, "Unexpected ReadAllResult: InvalidPosition >> "),
        ("26.1", FILTERED, "Unexpected FilteredReadAllResult: InvalidPosition >> "),
    ],
)
async def test_an_invalid_position_has_the_text_of_its_version(client, options, text):
    position = int(await client.append("s", proposed()))
    await client.append("s", proposed())
    call = await client.ask("Streams/Read", **at(position + 1), count=1, **options)
    assert call.status["grpc-message"].startswith(text)


async def test_a_subscription_from_beyond_the_end_begins_when_the_log_gets_there(client):
    position = int(await client.append("s", proposed()))
    call = await subscribe(client, **at(position + 1000), **UNFILTERED)
    await client.append("s", proposed(bytes(2000)), proposed(type="beyond"))
    assert await outline(call) == "s!e"
    assert call.answers[-1]["event"]["event"]["metadata"]["type"] == "beyond"


@pytest.mark.parametrize("start", [at(2**64 - 1), {"stream": named("s") | {"revision": 2**64 - 1}}])
async def test_the_largest_number_is_the_end(client, start):
    await client.append("s", proposed())
    call = await subscribe(client, **start, **UNFILTERED)
    await client.append("s", proposed())
    assert await outline(call) == "s!e"


async def test_a_name_that_is_not_utf_8_is_a_stream(client):
    name = {"stream_identifier": {"stream_name": b"caf\xe9"}}
    assert (await client.ask("Streams/Append", {"proposed_message": proposed()}, **name, any={})).code == "OK"
    (answer,) = (await client.ask("Streams/Read", **read_options("") | {"stream": name | {"start": {}}})).answers
    assert answer["event"]["event"]["stream_identifier"] == {"stream_name": "caf\ufffd"}


@pytest.mark.parametrize(("version", "found"), [("23.10", 0), ("26.1", 5)])
@pytest.mark.parametrize(("start", "direction"), [("start", "Forwards"), ("end", "Backwards")])
async def test_an_index_is_read_across_pages_by_versions_that_have_it(client, found, start, direction, monkeypatch):
    monkeypatch.setattr("trio_extreme.embedded.grpc.indexes.PAGE", 2)
    await client.append("order-1", *[proposed() for _ in range(5)])
    index = {"filter": {"stream_identifier": {"prefix": ["$idx-ce-order"]}, "max": 32}, **IDS}
    call = await client.ask("Streams/Read", all={start: {}}, read_direction=direction, count=10, **index)
    numbers = [int(answer["event"]["event"].get("stream_revision", 0)) for answer in call.answers]
    assert numbers == sorted(range(found), reverse=start == "end")


async def test_a_filter_of_open_brackets_is_refused_at_once(client):
    """Translating the expression must take linear time."""
    expression = {"filter": {"event_type": {"regex": "[" + "a[" * 50_000}, "max": 32}, **IDS}
    assert (await client.ask("Streams/Read", all={"start": {}}, count=1, **expression)).code == "UNKNOWN"


@pytest.mark.parametrize(("version", "names_page"), [("23.10", False), ("26.1", True)])
async def test_a_filter_reports_progress_over_hidden_events(client, names_page):
    await client.append("$persistentsubscription-$all::g-parked", *[proposed(type="wanted") for _ in range(10)])
    call = await subscribe(client, all={"start": {}}, **FILTERED)
    await client.append("$persistentsubscription-$all::g-checkpoint", *[proposed(type="wanted") for _ in range(10)])
    assert "e" not in await outline(call)
    stored, *_, live = [answer["checkpoint"] for answer in call.answers if "checkpoint" in answer]
    assert stored.get("prepare_position") == (None if names_page else stored["commit_position"])
    assert live["prepare_position"] == live["commit_position"]
