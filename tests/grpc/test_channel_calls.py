"""One call on a channel: what it sends, what it receives, and how it fails."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.http2_peer import GRPC, message, open_scene
from trio_extreme.grpc import frames
from trio_extreme.grpc.calls import PREFIX, CallCut, CallFailed, CallNotProcessed, MessageTooLarge, Status
from trio_extreme.grpc.frames import ErrorCode
from trio_extreme.grpc.messages import shared


async def test_a_call_is_answered(scene):
    call = await scene.start(b"question")
    assert scene.peer.headers[1] == {
        ":method": "POST",
        ":scheme": "http",
        ":authority": "db:2113",
        ":path": "/event_store.client.streams.Streams/Read",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    assert (scene.peer.bodies, scene.peer.ended) == ({1: message(b"question")}, {1})
    await scene.peer.answer(1, b"one", b"", b"three")
    assert await call.receive() == [b"one", b"", b"three"]
    assert await call.receive() == []
    assert (call.bytes_sent, call.bytes_received, scene.peer.resets) == (13, 23, {})


@pytest.mark.parametrize("size", [126, 127, 128, 254, 255, 256, 16_300, 40_000])
async def test_a_header_of_any_length_arrives(scene, size):
    scene.channel.call("Gossip/Read", {"authorization": "t" * size}).send(shared.Empty(), end=True)
    await wait_all_tasks_blocked()
    assert scene.peer.headers[1]["authorization"] == "t" * size


async def test_small_messages_leave_together(scene):
    sends, stream = [], scene.channel._connections[0]._stream
    send_all = stream.send_all
    stream.send_all = lambda data: sends.append(data) or send_all(data)
    for _ in range(10):
        call = scene.channel.call("Streams/BatchAppend", {})
        for number in range(10):
            call.send_later(lambda number=number: message(bytes([number])))
    await scene.channel.flushed()
    await wait_all_tasks_blocked()
    assert list(scene.peer.bodies.values()) == [b"".join(message(bytes([number])) for number in range(10))] * 10
    assert len(sends) == 1


@pytest.mark.parametrize("way", ["cancel", "empty", "end", "cancel while making"])
async def test_a_call_without_a_message_sends_not_even_headers(scene, way):
    call = scene.channel.call("Streams/Delete", {})
    if way == "cancel":
        call.send_later(pytest.fail, end=True)
        call.cancel()
    elif way == "empty":
        call.send_later(bytes, end=True)
    elif way == "end":
        call.end()
    else:
        call.send_later(lambda: call.cancel() or message(b"x"))
    await wait_all_tasks_blocked()
    assert isinstance(call.error, CallNotProcessed)
    assert scene.peer.headers == {}


async def test_a_message_is_not_made_while_the_window_is_shut(scene):
    made = []
    call = await scene.start(bytes(100_000), end=False)
    call.send_later(lambda: made.append("second") or message(b"second"))
    call.end()
    other = scene.channel.call("Streams/Delete", {})
    other.send_later(lambda: made.append("other") or message(b"other"))
    with trio.move_on_after(1) as scope:
        await scene.channel.flushed()
    assert (scope.cancelled_caught, made, len(scene.peer.bodies[1])) == (True, [], 65_535)
    scene.peer.h2.increment_flow_control_window(100_000)
    await scene.peer.flush()
    assert made == ["other"]
    scene.peer.h2.increment_flow_control_window(100_000, 1)
    await scene.peer.flush()
    await scene.channel.flushed()
    assert (scene.peer.bodies[1], scene.peer.ended) == (message(bytes(100_000)) + message(b"second"), {1})


async def test_new_settings_change_the_window_of_open_calls(autojump_clock):
    async with open_scene(initial_window_size=10) as scene:
        await scene.start(bytes(95))
        assert len(scene.peer.bodies[1]) == 10
        scene.peer.h2.update_settings({frames.INITIAL_WINDOW_SIZE: 60})
        await scene.peer.flush()
        assert len(scene.peer.bodies[1]) == 60


async def test_a_long_upload_asks_for_signs_of_life(autojump_clock):
    async with open_scene(initial_window_size=1 << 20) as scene:
        scene.peer.h2.increment_flow_control_window(1 << 20)
        await scene.peer.flush()
        await scene.start(bytes(1_000_000))
        assert scene.peer.pings >= 12


async def test_the_window_bounds_what_an_idle_owner_receives(scene):
    call = await scene.start(window=200_000)
    await scene.peer.answer(1, end=False)
    rest = await scene.peer.pour(1, message(bytes(995)) * 1000)
    assert call.bytes_received == 200_000
    other = await scene.start()
    await scene.peer.answer(3, b"quick")
    assert other.take_nowait() == [b"quick"]
    assert len(call.take_nowait()) == 200
    await scene.peer.flush()
    await scene.peer.pour(1, rest)
    assert call.bytes_received == 400_000


async def test_a_message_may_be_larger_than_the_window(scene):
    call = await scene.start(window=0)
    await scene.peer.answer(1, end=False)
    await scene.peer.pour(1, message(b"x" * 500_000) * 2)
    assert 500_005 <= call.bytes_received <= 500_005 + 65_535
    assert call.take_nowait() == [b"x" * 500_000]


async def test_bytes_may_arrive_one_by_one_with_padding_and_continuations(scene):
    call = await scene.start()
    h2 = scene.peer.h2
    h2.send_headers(1, GRPC)
    for byte in message(b"ab") + message(b"") + message(b"c"):
        h2.send_data(1, bytes([byte]), pad_length=3)
    block = frames.encode_headers([("grpc-status", "0")])
    data = h2.data_to_send() + frames.frame(0x0C, 0, 0, b"unknown")
    flags = frames.END_STREAM | frames.PADDED | frames.HAS_PRIORITY
    data += frames.frame(frames.HEADERS, flags, 1, b"\x02" + bytes(5) + block[:4] + bytes(2))
    data += frames.frame(frames.CONTINUATION, frames.END_HEADERS, 1, block[4:])
    for byte in data:
        await scene.peer.flush(bytes([byte]))
    assert (call.take_nowait(), call.is_done, call.error) == ([b"ab", b"", b"c"], True, None)


async def test_the_owner_is_called_once_for_all_that_arrives_together(scene):
    call, seen = await scene.start(), []
    call.on_receive = lambda: seen.append((call.take_nowait(), call.is_done))
    await scene.peer.answer(1, b"a", b"b", end=False)
    scene.peer.h2.send_data(1, message(b"c"))
    scene.peer.end(1)
    await scene.peer.flush()
    assert seen == [([b"a", b"b"], False), ([b"c"], True)]


async def test_a_status_comes_after_the_messages_before_it(scene):
    call = await scene.start()
    await scene.peer.answer(1, b"first", end=False)
    trailers = [("grpc-status", "9"), ("grpc-message", "caf%C3%A9"), ("exception", "stream-deleted")]
    scene.peer.h2.send_headers(1, trailers, end_stream=True)
    await scene.peer.flush()
    assert await call.receive() == [b"first"]
    with pytest.raises(CallFailed, match="café") as caught:
        await call.receive()
    failure = caught.value
    assert (failure.status, failure.exception, failure.http_status) == (9, "stream-deleted", None)


@pytest.mark.parametrize(
    ("http_status", "status"), [(413, Status.UNKNOWN), (502, Status.UNAVAILABLE), (200, Status.UNKNOWN)]
)
async def test_an_answer_that_is_not_grpc_names_its_status_and_sender(scene, http_status, status):
    call = await scene.start(end=False)
    scene.peer.h2.send_headers(1, [(":status", str(http_status)), ("server", "nginx"), ("content-type", "text/html")])
    scene.peer.h2.send_data(1, b"<html>")
    await scene.peer.flush()
    assert (call.error.status, call.error.http_status, call.error.server) == (status, http_status, "nginx")
    assert f"HTTP status {http_status} from 'nginx'" in str(call.error)
    assert (call.take_nowait(), scene.peer.resets) == ([], {1: ErrorCode.CANCEL})


@pytest.mark.parametrize(
    ("code", "kind"),
    [(ErrorCode.REFUSED_STREAM, CallNotProcessed), (ErrorCode.INTERNAL_ERROR, CallCut), (0, CallCut), (99, CallCut)],
)
async def test_a_reset_ends_only_its_call(scene, code, kind):
    call, other = await scene.start(), await scene.start()
    scene.peer.h2.reset_stream(1, code)
    await scene.peer.answer(3, b"fine")
    assert type(call.error) is kind
    assert (other.take_nowait(), other.error, scene.channel.error) == ([b"fine"], None, None)


async def test_messages_before_a_reset_are_kept(scene):
    call = await scene.start()
    scene.peer.h2.send_headers(1, GRPC)
    scene.peer.h2.send_data(1, message(b"answer"))
    scene.peer.h2.reset_stream(1, ErrorCode.INTERNAL_ERROR)
    await scene.peer.flush()
    assert (call.take_nowait(), str(call.error)) == ([b"answer"], "the peer reset the call (INTERNAL_ERROR)")


async def test_a_reset_after_the_trailers_is_no_failure(scene):
    call = await scene.start(end=False)
    scene.peer.h2.send_headers(1, GRPC)
    scene.peer.end(1)
    scene.peer.h2.reset_stream(1, ErrorCode.NO_ERROR)
    await scene.peer.flush()
    assert (call.is_done, call.error) == (True, None)


@pytest.mark.parametrize(
    ("data", "status", "reason"),
    [
        (message(b"whole"), None, "without a gRPC status"),
        (message(b"whole"), "²", "without a gRPC status"),
        (message(b"half")[:-2], "0", "inside a message"),
        (PREFIX.pack(1, 1) + b"z", "0", "compressed"),
    ],
)
async def test_a_damaged_answer_cuts_its_call(scene, data, status, reason):
    call = await scene.start()
    scene.peer.h2.send_headers(1, GRPC)
    scene.peer.h2.send_data(1, data, end_stream=status is None)
    if status is not None:
        scene.peer.h2.send_headers(1, [("grpc-status", status)], end_stream=True)
    await scene.peer.flush()
    assert isinstance(call.error, CallCut)
    assert reason in str(call.error)
    assert scene.channel.error is None


async def test_a_message_above_the_limit_is_not_downloaded(autojump_clock):
    async with open_scene({"max_message": 1000}) as scene:
        call = await scene.start()
        await scene.peer.answer(1, bytes(1000), end=False)
        await scene.peer.pour(1, PREFIX.pack(0, 1001))
        assert isinstance(call.error, MessageTooLarge)
        assert (len(call.take_nowait()), scene.peer.resets) == (1, {1: ErrorCode.CANCEL})


async def test_a_peer_that_ignores_the_window_loses_the_call(scene):
    call = await scene.start(window=0)
    await scene.peer.answer(1, end=False)
    await scene.peer.flush(frames.frame(frames.DATA, 0, 1, message(bytes(10_000))) * 7)
    assert "window" in str(call.error)


async def test_cancelling_resets_the_stream_and_wakes_the_receiver(scene, nursery):
    call = await scene.start()
    call.on_receive = pytest.fail

    async def cancel():
        await wait_all_tasks_blocked()
        call.cancel()
        call.cancel()

    nursery.start_soon(cancel)
    with pytest.raises(CallCut, match="cancelled"):
        await call.receive()
    await wait_all_tasks_blocked()
    assert scene.peer.resets == {1: ErrorCode.CANCEL}


async def test_ask_decodes_the_answer_and_leaves_no_call(scene, nursery):
    async def answer():
        await wait_all_tasks_blocked()
        await scene.peer.answer(1, b"\x0a\x02\x18\x07")
        await scene.peer.answer(3, b"\xff")

    nursery.start_soon(answer)
    assert (await scene.channel.ask("Gossip/Read", {}))[0].members[0].state == 7
    with pytest.raises(CallCut, match="cannot be decoded"):
        await scene.channel.ask("Gossip/Read", {})
    with trio.move_on_after(1):
        await scene.channel.ask("Gossip/Read", {})
    await wait_all_tasks_blocked()
    assert scene.peer.resets == {5: ErrorCode.CANCEL}
