"""Retries of dead letters keep the order of the log, lose nothing, and do not hold up the service."""

import logging
from itertools import pairwise
from unittest.mock import AsyncMock

import pytest
import trio

from tests.listeners.dead_letters.retrying import A, B, C, bad_deploy, bank, bank_on, fail, slowly, turns, version
from tests.support.bank import TABLE, entries_of
from tests.support.listening import Seen, listen, logged, run_for, running
from tests.support.rights import store_default_acl
from tests.support.service_user import ADMIN, SERVICE, open_service_cluster
from trio_extreme import (
    ALL,
    ANY,
    START,
    Acl,
    Credentials,
    DeadLetter,
    DefaultAcl,
    GroupListener,
    NewEvent,
    OperationTimedOut,
    Park,
    PersistentSettings,
    Retry,
    Settings,
    Skip,
    SqliteCheckpoints,
    StreamMetadata,
    StreamNotFound,
    open_connection,
    run_listeners,
)
from trio_extreme.checkpoints.sql.dead_letters import DeadLetterTable
from trio_extreme.embedded import User, open_node
from trio_extreme.listeners.dead_letters import monitor

__all__ = ["bank", "version"]


# --- order


@pytest.mark.parametrize("options", [{}, {"batch": 10}], ids=str)
async def test_a_fixed_deploy_applies_the_entries_in_the_order_of_the_log(bank, options):
    await bank.write("abacbdefghijcba", rounds=1)
    await bad_deploy(bank, **options)
    async with running(listener := bank.listener(**options)):
        await bank.until_whole(listener)
    assert " ".join(turns(bank)) == "a0 b0 a1 c0 b1 d0 e0 f0 g0 h0 i0 j0 c1 b2 a2"


async def test_a_key_that_fails_again_is_passed_over(bank):
    await bank.write("abc", rounds=2)
    await bad_deploy(bank)
    bank.bad = {(B, 0)}
    await run_for(bank.listener(), 0.5)
    assert (turns(bank), len(bank.failures)) == (["a0", "c0", "a1", "c1"], 1)


async def test_after_a_start_retries_that_succeed_go_before_new_events(bank):
    await bank.write("ab", rounds=10)
    await bad_deploy(bank)
    await bank.write("c", rounds=1)
    began = trio.current_time()
    async with running(listener := bank.listener(slowly(bank, 1))):
        assert trio.current_time() - began < 1
        await bank.until_whole(listener)
    assert turns(bank)[-1] == "c0"


@pytest.mark.parametrize("seconds", [0.5, 100])
@pytest.mark.service_user
async def test_an_outage_of_the_server_lets_nothing_overtake_them(bank, node, seconds, caplog):
    async def handle(event, db):
        await bank.book(event, db)
        if (event.stream, event.number) == (A, 0):
            node.faults.restart(down=seconds)
            await trio.sleep(0.1)

    await bank.write("ab", rounds=2)
    await bad_deploy(bank)
    await bank.write("c", rounds=1)
    await run_for(bank.listener(handle), seconds + 20)
    assert turns(bank) == ["a0", "b0", "a1", "b1", "c0"]
    assert ("waits for the server to send a dead letter's event" in caplog.text) == (seconds > 30)


async def test_an_event_that_the_server_does_not_send_holds_up_no_other_key(bank, conn, monkeypatch):
    async def read_event(stream, number, **options):
        if number == 0:
            raise OperationTimedOut("no response")
        return await original(stream, number, **options)

    await bank.write("ab", rounds=1)
    for stream in (A, B):
        await conn.append("links", NewEvent("$>", f"0@{stream}".encode()))
    listener = await bad_deploy(bank, stream="links")
    original = conn.read_event
    monkeypatch.setattr(conn, "read_event", read_event)
    await run_for(bank.listener(stream="links"), 0.5)
    assert (turns(bank), await entries_of(listener)) == (["b0"], [(A, 0, "NameError")])


# --- the service goes on


async def test_the_block_begins_while_a_retry_hangs(bank):
    await bank.write("a")
    await bad_deploy(bank)
    with trio.fail_after(1):
        async with run_listeners(bank.listener(slowly(bank, 1000)), grace=0):
            await trio.sleep(0.5)


@pytest.mark.parametrize(("bad", "expected"), [(set(), "a0 b0 a1 b1"), ({(A, 0)}, "b0 b1")])
async def test_settle_waits_for_the_retries_after_a_start(bank, bad, expected):
    await bank.write("ab", rounds=2)
    await bad_deploy(bank)
    bank.bad = bad
    with trio.fail_after(10):
        async with run_listeners(bank.listener(slowly(bank, 0.4))) as listeners:
            await listeners.settle()
            assert " ".join(turns(bank)) == expected


async def test_settle_does_not_wait_for_the_retries_of_a_paused_listener(bank):
    await bank.write("a")
    await bad_deploy(bank, stream=A)
    with trio.fail_after(10):
        async with run_listeners(bank.listener(stream=A, paused=True)) as listeners:
            await listeners.settle()
    assert turns(bank) == []


async def test_a_cancelled_retry_counts_as_an_event_that_may_be_repeated(bank, caplog):
    await bank.write("a")
    await bad_deploy(bank)
    async with run_listeners(bank.listener(slowly(bank, 1000)), grace=1):
        await trio.sleep(1)
    assert "events that may be repeated: 1" in caplog.text


@pytest.mark.parametrize("seconds", [0.3, 2])
async def test_after_a_failed_retry_new_events_get_their_turn(bank, seconds):
    await bank.write(range(20), rounds=1)
    await bad_deploy(bank)
    await bank.write("a", rounds=1)
    bank.bad = {(f"account-{number}", 0) for number in range(20)}
    async with running(listener := bank.listener(slowly(bank, seconds, only={stream for stream, _ in bank.bad}))):
        await bank.catch_up(listener)
        assert len(bank.failures) <= 2


@pytest.mark.parametrize(("seconds", "gap"), [(2, 4), (20, 25)])
async def test_new_events_get_as_much_time_as_a_failed_retry_has_had_up_to_five_seconds(bank, seconds, gap):
    await bank.write("abc", rounds=1)
    await bad_deploy(bank)
    bank.bad = {(A, 0), (B, 0), (C, 0)}
    await run_for(bank.listener(slowly(bank, seconds)), 3 * gap)
    assert [round(later[0] - earlier[0]) for earlier, later in pairwise(bank.failures)] == [gap, gap]


@pytest.mark.slow
async def test_a_long_queue_that_heals_later_takes_turns_with_new_events(bank):
    bank.bad = {(A, 0)}
    await bank.write("a", rounds=100)
    async with running(listener := bank.listener(slowly(bank, 0.1))):
        await bank.catch_up(listener)
        bank.bad.clear()
        await trio.sleep(2)
        await bank.write("b", rounds=1)
        with trio.fail_after(0.6):
            await bank.catch_up(listener)
        assert 0 < listener.status.dead_letters < 100
        await bank.until_whole(listener, seconds=25)


@pytest.mark.slow
async def test_the_queue_of_a_key_that_needs_most_of_the_time_drains(bank):
    bank.bad = {(A, 0)}
    async with running(listener := bank.listener(slowly(bank, 0.05))):
        for _ in range(100):
            await bank.write("a", rounds=1)
            await trio.sleep(1 / 14)
            if bank.failures:
                bank.bad.clear()
        assert (len(bank.failures), await entries_of(listener)) == (1, [])


async def test_new_events_that_keep_arriving_get_as_much_time_as_retries_that_succeed(bank):
    async def handle(event, db):
        await trio.sleep(1 if event.stream == A else 0.3)
        await bank.book(event, db)
        if event.stream == B or event.number == 0:
            await bank.write("b", rounds=1)

    bank.bad = {(A, 0)}
    await bank.write("a", rounds=2)
    async with running(listener := bank.listener(handle)):
        await bank.catch_up(listener)
        bank.bad.clear()
        await trio.sleep(5)
    assert turns(bank)[:6] == ["a0", "b0", "b1", "b2", "b3", "a1"]


async def test_a_failed_retry_is_followed_by_a_full_break_after_others_have_succeeded(bank):
    slow = set()
    bank.bad = {(A, 0), (B, 0), (C, 0)}
    await bank.write("abc", rounds=1)
    async with running(listener := bank.listener(slowly(bank, 2, only=slow))):
        await bank.catch_up(listener)
        slow.update(bank.written)
        bank.bad.remove((A, 0))
        bank.failures.clear()
        await trio.sleep(10)
    first, second = bank.failures
    assert (turns(bank), round(second[0] - first[0])) == (["a0"], 4)


@pytest.mark.service_user
async def test_while_the_server_is_away_a_key_that_has_failed_is_not_retried(bank, node, caplog):
    bank.bad = {(A, 0)}
    await bank.write("a", rounds=1)
    async with running(listener := bank.listener()):
        await bank.catch_up(listener)
        node.faults.restart(down=100)
        bank.bad.clear()
        await trio.sleep(99)
        assert "to send a dead letter's event" not in caplog.text
        await bank.until_whole(listener)


# --- events that are gone, and servers that are behind


@pytest.mark.parametrize("stream", [ALL, A])
async def test_a_moment_on_an_empty_server_loses_no_entry(bank, path, version, stream):
    await bank.write("a")
    listener = await bad_deploy(bank, stream=stream)
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await run_for(bank_on(conn, path).listener(stream=stream, on_ahead="wait"), 5)
    assert [entry.is_gone for entry in await listener.dead_letters()] == [False] * 3
    await bank.write("a", rounds=1)
    await run_for(bank.listener(stream=stream), 1)
    assert bank.booked() == bank.written


HIDING = {
    "tombstone": lambda conn: conn.delete_stream(A, expected=ANY, hard=True, credentials=ADMIN),
    "soft delete": lambda conn: conn.delete_stream(A, expected=ANY, credentials=ADMIN),
    "truncation": lambda conn: conn.set_metadata(A, StreamMetadata(truncate_before=1), credentials=ADMIN),
}


@pytest.mark.parametrize("version", ["23.10"])
@pytest.mark.parametrize("hiding", HIDING)
async def test_a_follower_confirms_that_an_event_is_gone(path, version, hiding, autojump_clock):
    async with open_service_cluster(port=None, version=version) as cluster:
        seeds = [(node.host, node.http_port) for node in cluster.nodes]
        settings = Settings(nodes=seeds, username=SERVICE.login, password="changeit", mode="read")
        async with open_connection(settings, connect=cluster.connect) as conn:
            bank = bank_on(conn, path)
            await bank.write("ab", rounds=1)
            for stream in (A, B):
                await conn.append("links", NewEvent("$>", f"0@{stream}".encode()))
            await trio.sleep(1)
            listener = await bad_deploy(bank, stream="links")
            await HIDING[hiding](conn)
            await trio.sleep(1)
            await run_for(bank.listener(stream="links"), 1)
            assert (turns(bank), [entry.is_gone for entry in await listener.dead_letters()]) == (["b0"], [True])


@pytest.mark.parametrize(("truncate_before", "is_gone"), [(None, False), (2, False), (3, True)])
async def test_a_stream_that_is_too_short_confirms_it_only_with_a_truncation(bank, conn, truncate_before, is_gone):
    await bank.write("a", rounds=1)
    await conn.append("links", NewEvent("$>", f"0@{A}".encode()))
    listener = await bad_deploy(bank, stream="links")
    bank.query(f"UPDATE {TABLE} SET event_number = 2")  # noqa: S608 - a constant
    await conn.set_metadata("links", StreamMetadata(truncate_before=1))
    await conn.set_metadata(A, StreamMetadata(truncate_before=truncate_before))
    await run_for(bank.listener(stream="links"), 0.5)
    (entry,) = await listener.dead_letters()
    assert (entry.is_gone, entry.error) == (is_gone, "NameError" if is_gone else "ServerBehind")


@pytest.mark.parametrize(
    ("version", "situation", "is_gone"),
    [
        ("4.1.1", "deleted", True),
        ("26.1", "deleted", True),
        ("4.1.1", "too short", False),
        ("26.1", "too short", False),
        ("4.1.1", "deleted earlier", False),
        ("26.1", "missing on a follower", False),
    ],
)
@pytest.mark.usefixtures("autojump_clock")
async def test_an_event_is_found_to_be_gone_without_the_permission_to_read_metadata(
    path, version, situation, is_gone, monkeypatch
):
    def read_on_follower(stream, **options):
        return read_stream(stream if options["require_master"] else "missing", **options)

    async with (
        open_node(port=None, version=version, users={"app": User("secret")}) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await store_default_acl(conn, DefaultAcl(user_streams=Acl(read_metadata=())))
        bank = bank_on(conn, path)
        await bank.write("a", rounds=1)
        listener = await bad_deploy(bank, stream=A)
        if situation in ("too short", "deleted earlier"):
            bank.query(f"UPDATE {TABLE} SET event_number = 1")  # noqa: S608 - a constant
        if situation.startswith("deleted"):
            await conn.delete_stream(A, expected=ANY)
        else:
            monkeypatch.setattr(conn, "read_event", AsyncMock(side_effect=StreamNotFound(A)))
        if situation == "missing on a follower":
            read_stream = conn.read_stream
            monkeypatch.setattr(conn, "read_stream", read_on_follower)
            monkeypatch.setattr(conn, "last_number", AsyncMock(return_value=None))
        await run_for(bank.listener(stream=A, credentials=Credentials("app", "secret")), 0.5)
        (entry,) = await listener.dead_letters()
    assert (entry.is_gone, entry.error) == (is_gone, "NameError" if is_gone else "ServerBehind")


@pytest.mark.slow
async def test_a_hundred_events_of_one_stream_are_found_to_be_gone_at_once(bank, conn):
    await bank.write("a", rounds=101)
    listener = await bad_deploy(bank, stream=A)
    await conn.set_metadata(A, StreamMetadata(max_count=1))
    await run_for(bank.listener(stream=A), 0.5)
    assert (turns(bank), len(await listener.dead_letters())) == (["a100"], 100)


async def test_retry_says_that_an_entry_which_is_wrongly_gone_needs_a_rebuild(bank, conn, caplog):
    await bank.write("abc", rounds=1)
    for stream in (A, B, C):
        await conn.append("links", NewEvent("$>", f"0@{stream}".encode()))
    listener = await bad_deploy(bank, stream="links")
    bank.query(f"UPDATE {TABLE} SET is_gone = 1 WHERE stream <> '{C}'")  # noqa: S608 - constants
    await conn.delete_stream(A, expected=ANY, hard=True)
    really_gone, _, not_gone = await listener.dead_letters()
    caplog.clear()
    await listener.retry_dead_letters([really_gone, not_gone])
    assert caplog.text == ""
    await listener.retry_dead_letters()
    (message,) = logged(caplog, logging.ERROR)
    assert "dead letter account-b/0, although the server has the event" in message
    assert "the read model needs a rebuild" in message
    await run_for(bank.listener(stream="links"), 1)
    assert turns(bank) == ["c0"]


# --- costs


@pytest.mark.slow
@pytest.mark.parametrize("version", ["4.1.1"])
async def test_filling_and_draining_read_each_entry_only_a_few_times(bank, monkeypatch):
    async def summary(table, original=DeadLetterTable.summary):
        found = await original(table)
        reads.append(found.entries)
        return found

    async def heads(table, original=DeadLetterTable.heads):
        found = await original(table)
        reads.extend([len(found)] * 2)
        return found

    async def handle(event, db):
        await trio.sleep(0.01)
        await bank.book(event, db)

    # So the queue of this test counts as a long one.
    monkeypatch.setattr(monitor, "_ROWS_PER_SECOND", 50)
    monkeypatch.setattr(DeadLetterTable, "summary", summary)
    monkeypatch.setattr(DeadLetterTable, "heads", heads)
    reads = []
    await bank.write(range(300), rounds=1)
    bank.bad = {(stream, 0) for stream in bank.written}
    async with running(listener := bank.listener(handle)):
        await bank.catch_up(listener)
    assert sum(reads) < 2 * 300
    bank.bad.clear()
    reads.clear()
    async with running(listener):
        await trio.sleep(3.5)
    assert bank.booked() == bank.written
    assert sum(reads) <= 4 * 300


# --- logs


@pytest.mark.slow
async def test_the_traceback_is_logged_once_for_a_hundred_keys_without_a_wait(bank, caplog):
    await bank.write(range(100), rounds=1)
    bank.bad = {(stream, 0) for stream in bank.written}
    began = trio.current_time()
    async with running(listener := bank.listener()):
        await bank.catch_up(listener)
        assert trio.current_time() - began < 0.5
        await trio.sleep(20)
    (message,) = logged(caplog, logging.WARNING)
    assert "whose handler raised KeyError" in message
    assert "raise self.error(SECRET)" in message
    assert "4111" not in caplog.text


async def test_a_retry_logs_its_traceback_after_a_start(bank, caplog):
    await bank.write("a")
    await bad_deploy(bank)
    caplog.clear()
    await run_for(bank.listener(fail), 10)
    assert ["raise NameError" in message for message in logged(caplog, logging.WARNING)] == [True]


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError

    __repr__ = __str__


@pytest.mark.parametrize("then", [Skip(), Park("parked"), DeadLetter(), "group"], ids=str)
async def test_no_policy_needs_to_print_the_error(conn, path, then):
    async def handle(event, *_):
        if event.number == 0:
            raise Unprintable
        await seen(event)

    seen = Seen()
    await conn.append("people", [NewEvent("Born"), NewEvent("Born")])
    await conn.create_persistent("people", "g", PersistentSettings(start_from=START))
    if then == "group":
        listener = GroupListener(conn, "people", "g", handle)
    else:
        listener = listen(conn, handle, checkpoints=SqliteCheckpoints(path), on_error=Retry(1, then=then))
    await run_for(listener, 5)
    assert isinstance(listener.status.last_error, Unprintable)
    assert (listener.status.dead_letters, seen.checkpoints) == ((2, []) if then == DeadLetter() else (None, [1]))
