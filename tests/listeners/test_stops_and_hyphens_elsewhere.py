"""Stops and categories with hyphens, for fanout listeners, retries of dead letters, and reads."""

import pytest
import trio

from tests.listeners.diagnostics.test_categories_with_hyphens import ADVICE, warnings_of
from tests.listeners.failures.test_waiting_handlers import LEFT, Service
from tests.support.grpc_nodes import open_over_grpc
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen
from trio_extreme import (
    ALL,
    DeadLetter,
    FanoutListener,
    Filter,
    SqliteCheckpoints,
    StreamNotFound,
    SubscriptionDropped,
    run_listeners,
)


async def inline(function, *args):
    await trio.lowlevel.checkpoint()
    return function(*args)


async def test_the_stop_of_a_fanout_listener_that_waits_for_another_raises_nothing(conn):
    service = Service(conn)
    await conn.append("people", new_events(5))
    async with run_listeners(service.table, FanoutListener(conn, "people", service.send_mail)):
        await conn.append("people", new_events(1))
        await trio.sleep(0.5)
    assert service.mails == set()


async def test_without_a_stop_the_error_ends_a_fanout_listener(conn, seen):
    seen.errors[0] = [LEFT]
    with pytest.raises(SubscriptionDropped):  # noqa: PT012 - the block raises it
        async with run_listeners(FanoutListener(conn, "people", seen)):
            await conn.append("people", new_events(1))
            await trio.sleep(2)


async def test_a_stop_does_not_replace_the_error_of_a_dead_letter(conn, seen, path, caplog):
    await conn.append("people", new_events(1))
    seen.errors[0] = [KeyError(), LEFT]
    listener = listen(conn, seen, checkpoints=SqliteCheckpoints(path, run_sync=inline), on_error=DeadLetter())
    async with run_listeners(listener):
        while seen.errors[0]:  # noqa: ASYNC110 - the retry has no event
            await trio.sleep(0.1)
    assert "SubscriptionDropped" not in caplog.text
    assert [entry.error for entry in await listener.dead_letters()] == ["KeyError"]


@pytest.mark.usefixtures("autojump_clock")
async def test_a_fanout_listener_to_an_index_is_told_about_the_hyphen(caplog):
    async with open_over_grpc() as (_, conn):
        listener = FanoutListener(conn, ALL, Seen(), filter=Filter.by_index("$idx-ce-shopping-cart"))
        (warning,) = await warnings_of(caplog, listener)
    assert ADVICE.format("$idx-ce-") in warning


@pytest.mark.parametrize(
    ("stream", "is_named"), [("$ce-shopping-cart", True), ("$ce-order", False), ("$et-a-b", False)]
)
async def test_a_read_names_the_hyphen(conn, stream, is_named):
    with pytest.raises(StreamNotFound) as caught:
        await conn.read_event(stream, 0)
    assert ("ends at the first hyphen" in str(caught.value)) == is_named
