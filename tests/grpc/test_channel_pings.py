"""Peers that limit pings, as gRPC's own servers do. tests/proxies/test_http2.py has a real one."""

from contextlib import asynccontextmanager

import h2.events
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.http2_peer import open_scene
from tests.support.proxy import Frontend, Proxy
from trio_extreme import Lost, NewEvent, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.grpc import frames
from trio_extreme.grpc.channel import IDLE_TIME
from trio_extreme.grpc.client_connection import PingPolicy


def complaint(last_stream_id, text=b"too_many_pings"):
    fields = frames.GOAWAY_FIELDS.pack(last_stream_id, frames.ErrorCode.ENHANCE_YOUR_CALM)
    return frames.frame(frames.GOAWAY, 0, 0, fields + text)


class StrictFrontend(Frontend):
    pings = 0
    is_silent = False

    def _handle(self, event):
        super()._handle(event)
        if isinstance(event, h2.events.PingReceived):
            self.pings += 1
            if self.pings == 3:
                self.queue(complaint(self.h2.highest_inbound_stream_id))

    def queue(self, data):
        if not self.is_silent:
            super().queue(data)


@asynccontextmanager
async def open_gateway(monkeypatch):
    monkeypatch.setattr("tests.support.proxy.Frontend", StrictFrontend)
    async with open_node(port=None, version="26.1") as node, trio.open_nursery() as nursery:
        gateway = Proxy(node.connect, nursery, max_body=1 << 30)
        async with open_connection(node.settings, connect=gateway.connect) as conn:
            yield gateway, conn
        nursery.cancel_scope.cancel()


async def test_large_appends_cost_one_connection(monkeypatch, autojump_clock):
    async with open_gateway(monkeypatch) as (_, conn):
        for number in range(2):
            assert (await conn.append("large", NewEvent("happened", bytes(500_000)))).last == number
        assert conn.statistics().reconnects == 1


async def test_silence_costs_one_connection_and_is_still_noticed_in_time(monkeypatch, autojump_clock):
    async with open_gateway(monkeypatch) as (gateway, conn):
        await trio.sleep(40)
        assert conn.statistics().reconnects == 1
        gateway.frontends[-1].is_silent = True
        with trio.fail_after(5.01):
            async for change in conn.changes():
                if isinstance(change, Lost):
                    break
        await trio.sleep(20)
        assert (conn.statistics().reconnects, gateway.frontends[-1].pings) == (2, 0)


@pytest.mark.parametrize(("text", "is_strict"), [(b"too_many_pings", True), (b"too_many_resets", False)])
async def test_only_a_complaint_about_pings_stops_them(scene, text, is_strict):
    await scene.peer.flush(complaint(0, text))
    assert scene.channel.ping_policy.is_strict == is_strict
    assert ("too_many_pings" in str(scene.channel.error)) == is_strict


def open_strict_scene(**settings):
    return open_scene({"ping_policy": PingPolicy(is_strict=True)}, **settings)


async def test_a_ping_waits_for_a_probe_that_began_after_it(nursery, autojump_clock):
    answered = []

    async def ping(name):
        await scene.channel.ping()
        answered.append(name)

    async with open_strict_scene() as scene:
        for name in ("first", "second", "third"):
            nursery.start_soon(ping, name)
            await wait_all_tasks_blocked()
        await scene.peer.answer(1, b"")
        assert answered == ["first"]
        await scene.peer.answer(3)
        assert (len(answered), list(scene.peer.headers), scene.peer.pings) == (3, [1, 3], 0)


async def test_a_full_connection_has_room_for_a_probe(autojump_clock):
    async with open_strict_scene(max_concurrent_streams=2) as scene:
        await scene.start()
        await scene.start()
        scene.channel.send_ping()
        await wait_all_tasks_blocked()
        assert [(peer.headers[3][":path"][-11:], peer.pings) for peer in scene.peers] == [("Gossip/Read", 0)] * 2


async def test_a_connection_that_can_take_no_probe_is_pinged(autojump_clock):
    async with open_strict_scene(max_concurrent_streams=1) as scene:
        await scene.start()
        await scene.channel.ping()
        assert scene.peer.pings == 1


async def test_probes_do_not_keep_an_extra_connection_open(autojump_clock):
    async with open_strict_scene(max_concurrent_streams=2) as scene:
        for call in [await scene.start(), await scene.start()]:
            call.cancel()
        for _ in range(4):
            scene.channel.send_ping()
            await wait_all_tasks_blocked()
            for peer in scene.peers:
                if not peer.is_closed:
                    await peer.answer(max(peer.headers))
            await trio.sleep(IDLE_TIME * 0.7)
        assert [peer.is_closed for peer in scene.peers] == [False, True]
