"""How long faults last, and faults drawn from a seed."""

import logging
from contextlib import suppress
from math import inf
from random import Random

import pytest
import trio

from tests.embedded.raw_client import ADMIN, append, connect_raw, is_alive, new_event, pack, read_stream, subscribe
from trio_extreme.embedded import open_node
from trio_extreme.embedded.faults import PLAYED, Happening
from trio_extreme.errors import InvalidArgument
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

FORWARD, WRITE = Command.READ_STREAM_EVENTS_FORWARD, Command.WRITE_EVENTS


@pytest.mark.parametrize(("first", "second", "lasts"), [(1, 5, 5), (5, 1, 1), (None, 1, 1), (1, None, 60)])
async def test_a_fault_that_begins_again_has_the_new_end(node, first, second, lasts):
    node.faults.refuse(first)
    with node.faults.refuse(second) as fault:
        await trio.sleep(lasts - 0.1)
        assert repr(fault) == "<Lasting, active>"
        await trio.sleep(0.2)
        assert fault.active is (second is None)
    assert repr(fault) == "<Lasting, over>"


async def test_a_fault_ends_once(node):
    faults = node.faults
    with faults.pause(1):
        await trio.sleep(2)
        faults.resume()
    for end in (faults.resume, faults.accept, faults.ready, faults.clear):
        end()
    assert [happening.details for happening in faults.history] == ["the process is stopped for 1 s", "over"]


async def test_clear_ends_all_lasting_faults(node):
    raw = await connect_raw(node)
    faults = node.faults
    faults.restart(60)
    for begin in (faults.pause, faults.refuse, faults.not_ready):
        begin()
    faults.delay(10)
    assert await raw.receive() is None
    faults.clear()
    raw = await connect_raw(node)
    with trio.fail_after(1):
        reply = await raw.ask(FORWARD, read_stream("people"))
    assert reply.command == FORWARD + 1


async def test_the_history_records_starts_hits_and_ends(node, caplog):
    caplog.set_level(logging.INFO, "trio_extreme.embedded")
    raw = await connect_raw(node)
    await raw.ask(Command.IDENTIFY_CLIENT, schema.IdentifyClient(version=1, connection_name="mine"))
    node.faults.drop_reply(FORWARD, count=2, kill=True)
    await trio.sleep(1)
    await raw.ask(FORWARD, read_stream("people"))
    node.faults.delay(0.5, lasting=2)
    await trio.sleep(3)
    assert node.faults.history == [
        Happening(0, "drop_reply", "waits for 2 × READ_STREAM_EVENTS_FORWARD, and cuts the connection"),
        (1, "drop_reply", "hit: READ_STREAM_EVENTS_FORWARD of <Client 'mine', version 1>"),
        (1, "delay", "0.5 s for 2 s"),
        (3, "delay", "over"),
    ]
    assert repr(node.faults) == "<Faults: 4 happened>"
    assert caplog.messages[-2:] == ["fault at 1.000: delay, 0.5 s for 2 s", "fault at 3.000: delay, over"]


async def played(seed, **options):
    async with open_node(port=None) as node:
        await node.faults.play(seed, **options)
        return node.faults.history


async def test_play_draws_from_all_faults_and_repeats_with_its_seed(autojump_clock):
    async def times(seed):
        start = trio.current_time()
        history = await played(seed, seconds=300)
        return [(round(time - start, 6), name, details) for time, name, details in history]

    first = await times(7)
    assert first == await times(7) == await times(Random(7))
    assert first != await times(8)
    assert {name for _, name, _ in first} == set(PLAYED)


async def test_play_keeps_its_duration_and_rate(autojump_clock):
    start = trio.current_time()
    history = await played(1, seconds=1000, rate=0.5, names=["kill_connections"])
    assert trio.current_time() - start == pytest.approx(1000)
    assert len(history) == pytest.approx(500, rel=0.2)


async def test_no_played_fault_exceeds_longest(autojump_clock):
    history = await played(1, seconds=1000, rate=0.1, longest=3, names=["pause"])
    begins = [time for time, _, details in history if details != "over"]
    ends = [time for time, _, details in history if details == "over"]
    assert len(ends) > 50
    for end in ends:
        assert end - max(begin for begin in begins if begin <= end) <= 3


async def test_when_playing_is_cancelled_all_faults_are_over(node):
    with trio.move_on_after(20):
        await node.faults.play(2, seconds=inf, names=["pause", "refuse", "not_ready"], longest=1e6)
    last = {name: details for _, name, details in node.faults.history}
    assert last == {"pause": "over", "refuse": "over", "not_ready": "over"}
    assert await is_alive(await connect_raw(node))


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"seconds": -1}, "seconds: .* not -1"),
        ({"seconds": 1, "rate": 0}, "rate: .* not 0"),
        ({"seconds": 1, "longest": -1}, "longest: .* not -1"),
        ({"seconds": 1, "names": []}, "names"),
        ({"seconds": 1, "names": ["pauze"]}, "names: 'pauze' is not a fault; choose from kill_connections, "),
    ],
)
async def test_play_refuses_invalid_arguments(options, text, autojump_clock):
    with pytest.raises(InvalidArgument, match=text):
        await played(1, **options)


async def keep_writing(node, acknowledged):
    """Subscribe, read and write, and reconnect after an error or a timeout."""
    while True:
        with suppress(OSError, trio.BrokenResourceError), trio.CancelScope() as timeout:
            raw = await connect_raw(node)
            async with raw.stream:
                await raw.send(Command.SUBSCRIBE_TO_STREAM, subscribe("people"), ADMIN)
                while True:
                    timeout.deadline = trio.current_time() + 3
                    event = new_event()
                    await raw.send(FORWARD, read_stream("people", 0, 10), ADMIN)
                    await raw.stream.send_all(pack(WRITE, append("people", [event]), ADMIN, event.event_id))
                    while (reply := await raw.receive()) and reply.correlation != event.event_id:
                        pass
                    if reply and reply.command == Command.WRITE_EVENTS_COMPLETED:
                        acknowledged.append(event.event_id)
                    await trio.sleep(0.1)
        await trio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
async def test_acknowledged_writes_survive_random_faults(seed, node):
    acknowledged = []
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(keep_writing, node, acknowledged)
        await node.faults.play(seed, seconds=30, rate=0.5)
        before = len(acknowledged)
        # Longer than a writer's timeout.
        await trio.sleep(5)
        nursery.cancel_scope.cancel()
    assert len(acknowledged) > before + 20
    written = [record.id for record in node.store.records("people")]
    assert len(written) == len(set(written))
    assert set(acknowledged) <= set(written)
    assert not node._injector.busy
