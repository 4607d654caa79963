"""Atomic appends that would harm a server: the node suffers as one does, and the client refuses them."""

import pytest
from google.protobuf.json_format import ParseDict

from tests.grpc.client import open_client
from tests.support.grpc_nodes import open_over_grpc, types_in
from trio_extreme import InvalidArgument, NewAppend, NewEvent, ServerError

pytestmark = pytest.mark.usefixtures("autojump_clock")

JOINED = ["\u1f80\u1f88", "\u1fa7\u1faf", "\u1fb3\u1fbc", "\u1ff3\u1ffc", "\U00010d70\U00010d50", "\u0264\ua7cb"]
APART = [("ß", "SS"), ("ß", "ẞ"), ("\u1fb3", "\u0391\u0399"), ("k", "\u212a")]


async def append_unchecked(node, *streams, properties=None):
    fields = {"schema": {"format": "SCHEMA_FORMAT_BYTES", "name": "x"}, "properties": properties or {}}
    async with open_client(node, "admin:changeit") as client:
        call = client.call("StreamsService/AppendRecords")
        # A constructor does not convert plain values to those of `properties`.
        request = ParseDict({"records": [{"stream": one, **fields} for one in streams]}, call.method.request())
        await call.send({"records": request.records}, end=True)
        await call.ended.wait()
    assert call.code == "OK"


async def test_names_that_the_server_joins_are_refused():
    async with open_over_grpc() as (node, conn):
        for pair in JOINED:
            with pytest.raises(InvalidArgument, match="differ only in case"):
                await conn.append_atomically([NewAppend(name, NewEvent("x")) for name in pair])
            await append_unchecked(node, *pair)
            assert [await types_in(conn, name) for name in pair] == ["xx", ""]


async def test_names_that_the_server_keeps_apart_are_written():
    async with open_over_grpc() as (_, conn):
        for index, pair in enumerate(APART):
            results = await conn.append_atomically([NewAppend(f"{index}{name}", NewEvent("x")) for name in pair])
            assert [result.last for result in results] == [0, 0]


@pytest.mark.parametrize("in_list", [False, True])
async def test_a_nested_empty_key_makes_the_log_unreadable(in_list):
    value = {"": "x"}
    async with open_over_grpc() as (node, conn):
        await append_unchecked(node, "s", properties={"a": [value] if in_list else value})
        for reader in (conn.read_stream("s"), conn.read_all()):
            with pytest.raises(ServerError, match="Exception was thrown by handler"):
                _ = [event async for event in reader]


async def test_a_nested_empty_key_is_refused_and_one_of_blanks_is_not():
    async with open_over_grpc() as (_, conn):
        with pytest.raises(InvalidArgument, match="empty key in 'a'"):
            await conn.append_atomically([NewAppend("s", NewEvent.json("x", {}, metadata={"a": {"": 1}}))])
        await conn.append_atomically([NewAppend("s", NewEvent.json("x", {}, metadata={"a": {" ": 1}}))])
        assert await types_in(conn, "s") == "x"
