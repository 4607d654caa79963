"""The connections of a channel: when they are opened and closed, and what their end means for calls."""

import pytest
import trio
from hypothesis import given, strategies as st
from trio.testing import MockClock, wait_all_tasks_blocked

from tests.support.http2_peer import message, open_scene
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.grpc import client_connection, frames
from trio_extreme.grpc.calls import CallCut, CallNotProcessed, ChannelLost, NoHttp2
from trio_extreme.grpc.channel import GRACE, IDLE_TIME, Channel
from trio_extreme.grpc.frames import MAX_31_BITS, ErrorCode, frame


async def test_more_connections_are_opened_as_needed_and_closed_when_idle(autojump_clock):
    async with open_scene(max_concurrent_streams=2) as scene:
        calls = [scene.channel.call("Streams/Read", {}) for _ in range(5)]
        for call in calls:
            call.send_later(lambda: message(b""))
        await scene.channel.flushed()
        await wait_all_tasks_blocked()
        assert [list(peer.headers) for peer in scene.peers] == [[1, 3], [1, 3], [1]]
        for call in calls[:4]:
            call.cancel()
        await scene.start()
        assert list(scene.peers[0].headers) == [1, 3, 5]
        await trio.sleep(2 * IDLE_TIME + 1)
        assert [peer.is_closed for peer in scene.peers] == [False, True, False]


async def test_a_peer_that_allows_no_call_gets_no_more_connections(autojump_clock):
    async with open_scene(max_concurrent_streams=0) as scene:
        await scene.start()
        assert (len(scene.peers), scene.peer.headers) == (1, {})
        scene.peer.h2.update_settings({frames.MAX_CONCURRENT_STREAMS: 1})
        await scene.peer.flush()
        assert list(scene.peer.headers) == [1]


async def test_a_connection_is_replaced_when_its_stream_ids_run_out(scene):
    scene.channel._connections[0].next_stream_id = client_connection.LAST_STREAM_ID
    last, _ = await scene.start(), await scene.start()
    old, new = scene.peers
    await old.answer(MAX_31_BITS, b"last")
    assert (last.take_nowait(), last.error, list(new.headers)) == ([b"last"], None, [1])
    assert (old.is_closed, scene.channel.error) == (True, None)


async def test_accepted_calls_finish_after_a_goaway_in_two_steps(scene):
    accepted, late = await scene.start(end=False), await scene.start()
    old, notices = scene.peer, []
    accepted.on_receive = lambda: notices.append(accepted.is_retiring)
    await old.go_away(MAX_31_BITS)
    moved = await scene.start()
    await old.go_away(1)
    assert notices == [True]
    assert isinstance(late.error, CallNotProcessed)
    accepted.send_later(lambda: message(b"more"), end=True)
    await wait_all_tasks_blocked()
    assert (old.bodies[1], old.is_closed) == (message(b"ask") + message(b"more"), False)
    await old.answer(1, b"old")
    await scene.peer.answer(1, b"new")
    assert (accepted.take_nowait(), moved.take_nowait(), moved.is_retiring) == ([b"old"], [b"new"], False)
    assert (old.is_closed, scene.channel.error) == (True, None)


async def test_a_connection_that_closes_after_its_goaway_cuts_only_its_calls(scene):
    slow, old = await scene.start(), scene.peer
    await old.go_away(1)
    other = await scene.start()
    await old.close()
    assert (type(slow.error), other.is_done, scene.channel.error) == (CallCut, False, None)


async def test_an_idle_channel_outlasts_any_number_of_goaways(scene):
    for count in range(1, 10):
        assert len(scene.peers) == count
        await scene.peer.go_away(0)
        assert scene.peer.is_closed
        await scene.channel.ping()
        assert scene.peer.pings == 1


async def test_a_peer_that_refuses_every_connection_ends_the_channel(scene):
    for _ in range(3):
        call = await scene.start()
        await scene.peer.go_away(0)
        assert isinstance(call.error, CallNotProcessed)
    await scene.start()
    assert (len(scene.peers), scene.has_returned) == (3, True)


async def test_refused_connections_do_not_add_up_if_others_answer_between_them(scene):
    for _ in range(4):
        await scene.start()
        await scene.peer.go_away(0)
        call = await scene.start()
        await scene.peer.answer(1)
        assert (call.is_done, call.error) == (True, None)
        await scene.peer.go_away(1)


@pytest.mark.parametrize("is_answered", [True, False])
async def test_accepted_calls_get_time_if_no_connection_can_be_opened(scene, is_answered):
    accepted = await scene.start()
    scene.is_reachable = False
    await scene.peer.go_away(1)
    waiting = await scene.start()
    assert not waiting.is_done
    if is_answered:
        await scene.peer.answer(1)
    else:
        await trio.sleep(GRACE + 0.1)
    assert (accepted.error is None) == is_answered
    assert isinstance(waiting.error, CallNotProcessed)
    assert scene.has_returned
    assert isinstance(scene.channel.error.__cause__, ConnectionRefusedError)


async def test_a_lost_connection_ends_the_channel(autojump_clock):
    async with open_scene(max_concurrent_streams=1) as scene:
        calls = [await scene.start(), await scene.start()]
        await scene.peer.close()
        assert [type(call.error) for call in calls] == [CallCut, CallCut]
        assert (scene.has_returned, scene.peers[0].is_closed) == (True, True)
        assert isinstance((await scene.start()).error, CallNotProcessed)
        with pytest.raises(ChannelLost, match="the peer closed the connection"):
            await scene.channel.ping()


async def test_the_loss_of_an_idle_extra_connection_does_no_harm(autojump_clock):
    async with open_scene(max_concurrent_streams=1) as scene:
        for call in [await scene.start(), await scene.start()]:
            call.cancel()
        await scene.peer.close()
        await scene.channel.ping()


async def test_a_goaway_with_an_error_ends_the_channel(scene):
    accepted, late = await scene.start(), await scene.start()
    await scene.peer.go_away(1, ErrorCode.ENHANCE_YOUR_CALM)
    assert (type(accepted.error), type(late.error)) == (CallCut, CallNotProcessed)
    assert "ENHANCE_YOUR_CALM" in str(scene.channel.error)


async def fail_a_write(scene):
    scene.peer.stream._incoming.is_closed = True
    scene.channel.send_ping()
    await wait_all_tasks_blocked()


async def test_a_goaway_is_still_read_after_a_write_has_failed(scene):
    await fail_a_write(scene)
    await trio.sleep(0.5)
    assert scene.channel.error is None
    await scene.peer.go_away(0)
    await trio.sleep(2)
    await scene.channel.ping()
    assert len(scene.peers) == 2


async def test_a_failed_write_ends_the_channel_if_no_goaway_follows(scene):
    await fail_a_write(scene)
    await trio.sleep(2)
    assert "the connection broke" in str(scene.channel.error)


async def test_the_connection_that_is_silent_longest_counts(autojump_clock):
    async with open_scene(max_concurrent_streams=1) as scene:
        await scene.start()
        await scene.start()
        await trio.sleep(5)
        await scene.peers[0].flush(b"\x00")
        assert scene.channel.heard_at == 0
        await scene.peers[1].flush(b"\x00")
        assert scene.channel.heard_at == 5


@pytest.mark.parametrize(
    ("answer", "evidence"),
    [
        (b"HTTP/1.1 400 Bad Request\r\nServer: nginx/1.22\r\n\r\n", "'nginx/1.22' answered 'HTTP/1.1 400 Bad Request'"),
        (b"SSH-2.0-OpenSSH\r\n", "its answer begins with b'SSH-2.0"),
        (frame(frames.GOAWAY, 0, 0, frames.GOAWAY_FIELDS.pack(0, ErrorCode.HTTP_1_1_REQUIRED)), "asks for HTTP/1.1"),
    ],
)
async def test_a_peer_without_http2_is_named(answer, evidence):
    ours, theirs = memory_connection()
    channel = Channel(ours, pytest.fail, "db", secure=False)
    call = channel.call("Gossip/Read", {})
    call.send_later(pytest.fail)
    await theirs.send_all(answer)
    await channel.run()
    assert isinstance(channel.error, NoHttp2)
    assert evidence in str(channel.error)
    assert isinstance(call.error, CallNotProcessed)


@pytest.mark.parametrize(
    "data",
    [
        frame(frames.DATA, 0, 1, bytes(frames.MAX_PAYLOAD + 1)),
        frame(frames.DATA, frames.PADDED, 1, b"\x05"),
        frame(frames.HEADERS, frames.END_HEADERS, 1, b"\xff\xff\xff"),
        frame(frames.HEADERS, 0, 1) + frame(frames.PING, 0, 0, bytes(8)),
        frame(frames.HEADERS, 0, 1) + frame(frames.CONTINUATION, 0, 1, bytes(16_000)) * 5,
        frame(frames.CONTINUATION, frames.END_HEADERS, 1),
        frame(frames.RST_STREAM, 0, 1, b"\x00"),
        frame(frames.SETTINGS, 0, 0, b"\x00"),
        frame(frames.PUSH_PROMISE, 0, 1, bytes(4)),
    ],
    ids=range(9),
)
async def test_a_broken_frame_ends_the_channel(scene, data):
    call = await scene.start()
    await scene.peer.flush(data)
    assert "broke the rules of HTTP/2" in str(scene.channel.error)
    assert isinstance(call.error, CallCut)


async def test_a_peer_that_pings_and_does_not_read_cannot_fill_the_memory(nursery):
    ours, theirs = memory_connection()
    channel = Channel(ours, pytest.fail, "db", secure=False)
    await nursery.start(channel.run)
    await theirs.send_all(frame(frames.SETTINGS, 0, 0))
    with pytest.raises(trio.BrokenResourceError):
        await theirs.send_all(frame(frames.PING, 0, 0, bytes(16_000)) * 200)
    await wait_all_tasks_blocked()
    assert "does not read" in str(channel.error)


FRAMES = st.builds(
    frame,
    st.integers(0, 10),
    st.sampled_from([0, 1, 4, 5, 8, 0x2D]),
    st.integers(0, 3),
    st.binary(max_size=12) | st.sampled_from([bytes(4), bytes(8), b"\x88", message(b"x")]),
)


@given(st.lists(FRAMES, max_size=5))
def test_no_frames_make_the_channel_raise_or_leave_a_call_open(sent):
    async def main():
        async with open_scene() as scene:
            call = await scene.start()
            scene.peer.h2.receive_data = lambda _data: []
            await scene.peer.flush(b"".join(sent))
            await scene.peer.close()
            assert call.is_done

    trio.run(main, clock=MockClock(autojump_threshold=0))
