"""Faults of other clients: on the wire, under load, and in the project itself."""

import ast
import re
import time
import tomllib
from pathlib import Path

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import read_numbers
from tests.support.answers import event_read, page
from tests.support.helpers import new_events
from tests.support.peer import ANONYMOUS, Call, encode
from trio_extreme import ANY, InvalidArgument, NewEvent, OutcomeUnknown, messages, open_connection
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

ROOT = Path(__file__).parent.parent.parent
UNKNOWN_ID = bytes(range(16))
"""A correlation id that the client never used."""


# --- bytes in any portions


async def test_an_answer_may_arrive_byte_by_byte(peer, peer_conn, nursery):
    events = peer_conn.read_stream("s", count=3)
    call = Call(nursery, events.pages().__anext__)
    request = await peer.receive(Command.READ_STREAM_EVENTS_FORWARD)
    for byte in encode(Command.READ_STREAM_EVENTS_FORWARD_COMPLETED, request.correlation, page(range(3), 3)):
        peer.send_bytes(bytes([byte]))
        await trio.testing.wait_all_tasks_blocked()
    assert [event.number for event in await call.value()] == [0, 1, 2]


@pytest.mark.parametrize("size", [1, 2, 3])
async def test_a_length_prefix_may_be_split(size, peer, peer_conn, nursery):
    call = Call(nursery, peer_conn.read_event, "s", 7)
    request = await peer.receive(Command.READ_EVENT)
    frame = encode(Command.READ_EVENT_COMPLETED, request.correlation, event_read(7))
    peer.send_bytes(frame[:size])
    await trio.testing.wait_all_tasks_blocked()
    assert not call.done
    peer.send_bytes(frame[size:])
    assert (await call.value()).number == 7


# --- unexpected frames


async def test_an_unknown_command_is_ignored(peer, peer_conn):
    peer.send(0xEE, UNKNOWN_ID, b"no server sends this")
    await peer_conn.ping()
    assert peer_conn.statistics().stray_frames == 1


async def test_a_cancelled_call_ends_at_once_and_its_late_answer_is_ignored(peer, peer_conn, nursery):
    with trio.move_on_after(1) as scope:
        await peer_conn.read_event("s", 0)
    assert scope.cancelled_caught
    assert trio.current_time() == 1
    cancelled = await peer.receive(Command.READ_EVENT)
    call = Call(nursery, peer_conn.read_event, "s", 1)
    asked = await peer.receive(Command.READ_EVENT)
    peer.send(Command.READ_EVENT_COMPLETED, cancelled.correlation, event_read(0))
    peer.send(Command.READ_EVENT_COMPLETED, asked.correlation, event_read(1))
    assert (await call.value()).number == 1
    assert peer_conn.statistics().stray_frames == 1


async def test_correlation_ids_are_unique(peer, peer_conn, nursery):
    calls = [Call(nursery, peer_conn.read_event, "s", number) for number in range(1000)]
    requests = [await peer.receive(Command.READ_EVENT) for _ in calls]
    assert len({request.correlation for request in requests}) == len(calls)
    for request in reversed(requests):
        number = schema.ReadEvent.FromString(request.payload).event_number
        peer.send(Command.READ_EVENT_COMPLETED, request.correlation, event_read(number))
    assert [(await call.value()).number for call in calls] == list(range(1000))


async def test_event_numbers_have_64_bits(peer, peer_conn, nursery):
    call = Call(nursery, peer_conn.read_event, "s", 2**40)
    request = await peer.receive(Command.READ_EVENT)
    assert schema.ReadEvent.FromString(request.payload).event_number == 2**40
    peer.send(Command.READ_EVENT_COMPLETED, request.correlation, event_read(2**40))
    assert (await call.value()).number == 2**40


# --- connections that die


async def test_leaving_does_not_wait_for_a_dead_server(peer, nursery):
    async with open_connection(ANONYMOUS, connect=peer.connect) as conn:
        peer.handlers.clear()
        peer.hold()
        append = Call(nursery, conn.append, "s", new_events(2))
        await trio.testing.wait_all_tasks_blocked()
        left = trio.current_time()
    assert trio.current_time() - left < 1
    assert isinstance(await append.error(), OutcomeUnknown)
    assert peer.closed


# --- load


async def test_heartbeats_are_answered_under_load(peer, peer_conn, nursery):
    peer.hold()
    calls = [Call(nursery, peer_conn.append, "s", NewEvent("happened", bytes(1000))) for _ in range(1000)]
    await trio.testing.wait_all_tasks_blocked()
    peer.send(Command.HEARTBEAT_REQUEST, UNKNOWN_ID)
    await trio.testing.wait_all_tasks_blocked()
    peer.release()
    await trio.testing.wait_all_tasks_blocked()
    commands = [request.command for request in peer.log]
    assert commands.count(Command.WRITE_EVENTS) == 1000
    # About 64 KiB of these requests were on their way, and not the other nine hundred.
    assert commands.index(Command.HEARTBEAT_RESPONSE) < 100
    for call in calls:
        call.scope.cancel()
    await trio.testing.wait_all_tasks_blocked()


@pytest.mark.slow
async def test_concurrent_large_reads_and_writes_succeed(conn):
    calls, events = 50, 1096
    await conn.append("large", [NewEvent("happened", bytes(200)) for _ in range(events)])
    async with trio.open_nursery() as nursery:
        for _ in range(calls):
            nursery.start_soon(conn.append, "small", NewEvent("happened", bytes(200)))
            nursery.start_soon(read_whole, conn, events)
    assert await conn.last_number("small") == calls - 1


async def read_whole(conn, count):
    assert await read_numbers(conn, "large") == list(range(count))


@pytest.mark.parametrize(("count", "events"), [(100, 10), (1, 1000), (50, 20), (2, 500)])
async def test_an_append_takes_one_round_trip(node, conn, count, events):
    round_trip = 0.1
    await conn.append("people", new_events(1))  # Over gRPC, the first append also opens a call.
    began = trio.current_time()
    with node.faults.delay(round_trip):
        for _ in range(count):
            await conn.append("people", new_events(events))
    assert round((trio.current_time() - began) / round_trip) == count
    assert await conn.last_number("people") == count * events


@pytest.mark.slow
@pytest.mark.parametrize(("count", "events", "seconds"), [(100, 10, 10), (1, 1000, 10), (50, 20, 2.1), (2, 500, 0.35)])
async def test_appends_finish_in_time(conn, count, events, seconds):
    began = time.process_time()
    for _ in range(count):
        await conn.append("people", new_events(events))
    assert time.process_time() - began < seconds


@pytest.mark.slow
async def test_a_huge_append_finishes_in_time(conn):
    began = time.process_time()
    await conn.append("people", new_events(50_000))
    numbers = []

    async def read():
        numbers.extend(await read_numbers(conn, page_size=1000))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        await conn.append("people", new_events(1000))
    numbers += [event.number async for event in conn.read_stream("people", start=len(numbers))]
    assert numbers == list(range(51_000))
    assert time.process_time() - began < 60


# --- events come back as they were written


async def test_metadata_comes_back(conn):
    await conn.append("people", NewEvent.json("PersonCreated", {"name": "Pera"}, {"by": "test"}), expected=ANY)
    event = await conn.read_event("people", 0)
    assert (event.data, event.metadata, event.is_json) == (b'{"name":"Pera"}', b'{"by":"test"}', True)


def test_a_misspelt_field_is_an_error():
    with pytest.raises(TypeError):
        NewEvent("PersonCreated", b"{}", meta=b"{}")
    with pytest.raises((TypeError, ValueError)):
        messages.NewEvent(meta=b"{}")
    with pytest.raises(InvalidArgument):
        NewEvent("PersonCreated", metadata={"by": "test"})


# --- the project itself


def library_sources():
    return sorted((ROOT / "trio_extreme").rglob("*.py"))


def test_module_names_are_short():
    names = [".".join(path.relative_to(ROOT).with_suffix("").parts) for path in library_sources()]
    names += [value.DESCRIPTOR.full_name for value in vars(schema).values() if getattr(value, "DESCRIPTOR", None)]
    assert max(map(len, names)) < 80


@pytest.mark.slow
def test_nothing_is_configured_at_import():
    readers = {"environ", "getenv"}
    for path in library_sources():
        for statement in ast.parse(path.read_text("utf-8")).body:
            if not isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                names = {node.attr for node in ast.walk(statement) if isinstance(node, ast.Attribute)}
                assert not names & readers, f"{path} reads the environment when it is imported"


def test_dependencies_have_no_upper_bounds():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = [requirement for extra in project["optional-dependencies"].values() for requirement in extra]
    for requirement in project["dependencies"] + extras:
        assert re.fullmatch(r"[\w-]+(\[\w+\])?>=[\d.]+", requirement), requirement
