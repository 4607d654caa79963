"""The node limits what it quotes in gRPC trailers, because it answers nobody while it encodes them."""

from contextlib import suppress

import pytest

from tests.grpc.client import open_client
from tests.support.administering import admin_of
from tests.support.grpc_nodes import open_over_grpc
from trio_extreme import GroupNotFound, NewAppend, NewEvent, OutcomeUnknown, TrioExtremeError, WrongExpectedVersion
from trio_extreme.embedded import open_node
from trio_extreme.embedded.grpc.http2 import Http2Request

pytestmark = pytest.mark.usefixtures("autojump_clock")


@pytest.fixture
def sent(monkeypatch):
    """The headers and trailers that the node sends."""

    async def record(request, headers, **options):
        blocks.append(headers)
        await send_headers(request, headers, **options)

    blocks = []
    send_headers = Http2Request.send_headers
    monkeypatch.setattr(Http2Request, "send_headers", record)
    return blocks


@pytest.mark.parametrize("letter", ["x", "%"])
async def test_a_long_group_name_is_reported_like_a_short_one(sent, letter):
    async with open_over_grpc("26.2") as (node, _), admin_of(node, "grpc") as admin:
        with pytest.raises(GroupNotFound):
            await admin.truncate_parked("mails", letter * 50_000)
    assert max(len(value) for block in sent for value in block.values()) <= 6000


@pytest.mark.parametrize(("length", "is_complete"), [(2000, True), (2001, False)])
async def test_a_text_loses_only_its_middle(sent, length, is_complete):
    name = "a" + "x" * (length - 2) + "z"
    async with open_over_grpc() as (_, conn):
        with pytest.raises(GroupNotFound):
            await conn.delete_persistent("mails", name)
    (trailers,) = [block for block in sent if "group-name" in block]
    assert trailers["group-name"] == (name if is_complete else f"{name[:998]}...{name[-998:]}")
    assert trailers["grpc-message"].startswith("Subscription group axx")
    assert trailers["grpc-message"].endswith("xxz on stream mails does not exist.")


@pytest.mark.parametrize("character", ["ä", "\n"])
async def test_a_name_that_no_trailer_can_have_fails_wherever_its_character_is(sent, character):
    async with open_over_grpc() as (_, conn):
        with suppress(TrioExtremeError):
            await conn.delete_persistent("mails", "x" * 1500 + character + "x" * 1500)
    assert "500" in [block.get(":status") for block in sent]


@pytest.mark.slow
async def test_binary_details_stay_complete_unless_no_client_would_take_them(sent):
    async with open_over_grpc() as (_, conn):
        with pytest.raises(WrongExpectedVersion) as caught:
            await conn.append_atomically([NewAppend("x" * 3000, [NewEvent("Placed")], expected=3)])
        assert caught.value.stream == "x" * 3000
        with pytest.raises(OutcomeUnknown):
            await conn.append_atomically([NewAppend("x" * 40_000, [NewEvent("Placed")], expected=3)])
    assert max(len(value) for block in sent for value in block.values()) == 65_536


async def test_a_long_content_type_is_shortened():
    async with open_node(port=None, version="26.1", insecure=True) as node, open_client(node) as client:
        call = client.call("Gossip/Read", metadata={"content-type": "x" * 3000})
        await call.ended.wait()
    assert len(call.status["grpc-message"]) < 2100
