"""Requests whose answers are asked for later: a page that is fetched while another is worked on."""

import pytest
import trio
import trio.testing

from tests.support.helpers import assert_nothing_left
from tests.support.peer import ANONYMOUS, Peer
from trio_extreme import (
    ConnectionClosed,
    open_connection,
)
from trio_extreme.operations.reading import ReadEvent

pytestmark = pytest.mark.usefixtures("autojump_clock")


def last_event():
    return ReadEvent("s", -1, resolve_links=True, require_master=False)


def calls_of(conn):
    return conn._engine.requests


async def test_nothing_is_begun_while_the_block_is_left(nursery):
    """Its last words are being sent, so that there still is a session."""
    peer = Peer()
    errors = []

    async def begin(conn):
        await trio.sleep(0.1)
        calls = calls_of(conn)
        slot = calls.begin(last_event(), None)
        assert slot is not None
        try:
            await calls.finish(slot, calls.deadline())
        except ConnectionClosed as error:
            errors.append(error)

    async with open_connection(ANONYMOUS, connect=peer.connect) as conn:
        peer.hold()
        nursery.start_soon(begin, conn)
    assert len(errors) == 1
    assert peer.commands() == []
    assert_nothing_left(conn)
