"""Checkpoints inside explicit transactions of the source."""

import pytest

from tests.support.copying import events
from tests.support.grpc_nodes import open_over_grpc
from trio_extreme import ALL, ANY, open_connection, open_copier
from trio_extreme.copying import translate_checkpoint


@pytest.mark.parametrize("protocol", ["tcp", "grpc"])
async def test_a_checkpoint_inside_a_transaction_is_translated_to_the_same_event(protocol, autojump_clock):
    async with (
        open_over_grpc("23.10") as (node, grpc),
        open_connection(node.settings, connect=node.connect) as tcp,
        open_over_grpc() as (_, new),
    ):
        await tcp.append("s", events("a"))
        async with tcp.transaction("s", expected=ANY) as transaction:
            await transaction.write(events(*"bcd"))
        await tcp.append("s", events("e"))
        old = tcp if protocol == "tcp" else grpc
        async with open_copier(old, new) as copier:
            await copier.cut_over()
        copied = [event async for event in new.read_all() if event.stream == "s"]
        for handled in [event async for event in old.read_all() if event.stream == "s"]:
            after = await translate_checkpoint(old, new, ALL, handled.position)
            assert "".join(event.type for event in copied if event.position > after) == "abcde"[handled.number + 1 :]
