"""One or two replicas of an `Outbox`: its start, its calls, its record, and what stops it."""

import logging
from dataclasses import dataclass
from uuid import UUID

import pytest
import trio

from tests.support.listening import logged
from tests.support.outbox_mail import Mail, order, settle
from tests.support.service_user import ADMIN, GROUP
from trio_extreme import (
    ALL,
    ANY,
    END,
    STOP,
    AccessDenied,
    Acl,
    CheckpointError,
    DeadLetter,
    EventTypes,
    Filter,
    Handlers,
    HistoryIncomplete,
    InvalidArgument,
    Listener,
    ListenerState,
    MemoryCheckpoints,
    NewEvent,
    Outbox,
    SqliteCheckpoints,
    StreamMetadata,
    idempotency_key,
    open_admin,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node, run_inline

pytestmark = pytest.mark.versions("4.1.1", "26.1")


async def count_log(conn):
    return len([event async for event in conn.read_all()])


@pytest.mark.parametrize("stream", [ALL, "order-1"])
async def test_it_begins_at_the_end_and_continues_where_it_was(conn, stream):
    mail = Mail()
    await order(conn, 0)
    await settle(Outbox(conn, "email", mail, stream=stream))
    for number in (1, 2):
        await order(conn, number)
        await settle(Outbox(conn, "email", mail, stream=stream))
    assert mail.sent == [1, 2]


async def test_a_mail_costs_two_writes_and_other_events_share_one(conn):
    mail = Mail()
    async with run_listeners(Outbox(conn, "email", mail.of("Placed"))) as running:
        before = await count_log(conn)
        await order(conn, 1)
        await trio.sleep(60)
        assert await count_log(conn) - before == 1 + 2
        for number in range(20):
            await order(conn, number, type="Paid")
        await trio.sleep(60)
        assert await count_log(conn) - before == 3 + 20 + 1
        assert running.status["listeners"][0]["state"] == "live"


async def test_many_outboxes_on_the_whole_log_come_to_rest(conn):
    mail = Mail()
    async with run_listeners(*[Outbox(conn, f"hook-{number}", mail) for number in range(30)]) as running:
        await order(conn, 1)
        await running.settle()
        before = await count_log(conn)
        await trio.sleep(60)
        assert (mail.sent, await count_log(conn)) == ([1] * 30, before)


async def test_a_new_function_and_a_wider_filter_get_no_old_events(conn):
    mail = Mail()
    narrow, wide = Filter.by_stream("order-"), Filter.by_stream("order-", "refund-")
    async with run_listeners(Outbox(conn, "email", mail.of("Placed"), filter=narrow)):
        await order(conn, 1, type="Paid")
        await trio.sleep(10)
        await order(conn, 2, "refund-1")
        await trio.sleep(10)
    await order(conn, 3)
    await order(conn, 4, "refund-1")
    await settle(Outbox(conn, "email", mail.of("Placed", "Paid"), filter=wide))
    assert mail.sent == [3, 4]


async def test_a_type_that_one_release_does_not_know_waits_for_the_next(conn):
    @dataclass
    class Placed: ...

    mail = Mail()
    async with run_listeners(old := Outbox(conn, "email", Handlers(EventTypes(Placed)))) as running:
        written = await order(conn, 1, type="Refunded")
        await trio.sleep(10)
        assert running.status["listeners"][0]["last_error"] == "UnknownEventType"
        await settle(Outbox(conn, "email", mail.of("Refunded")))
        await old.reached(written)
    assert mail.sent == [1]


async def test_a_replica_whose_handler_fails_leaves_the_event_to_the_other(conn):
    broken, mail = Mail(fails={1}), Mail()
    async with run_listeners(Outbox(conn, "email", broken)):
        await order(conn, 1)
        await trio.sleep(1)
        with trio.fail_after(1):
            await settle(Outbox(conn, "email", mail))
        await trio.sleep(60)
    assert (broken.sent, mail.sent) == ([], [1])


async def test_a_hanging_handler_is_a_stall_in_both_replicas(conn, caplog):
    mail = Mail(hangs={1})
    first, second = Outbox(conn, "email", mail), Outbox(conn, "email", mail)
    async with run_listeners(first, grace=0) as one, run_listeners(second, grace=0) as other:
        await order(conn, 1)
        await order(conn, 2)
        await trio.sleep(70)
        for running, outbox in [(one, first), (other, second)]:
            (report,) = running.status["listeners"]
            assert (report["is_stalled"], report["stuck_on"]) == (True, {"stream": "order-1", "number": 0})
            assert outbox.status.stalled_since is not None
            assert outbox.status.lag_events >= 2
    assert "outbox 'email' has waited 60 s for its handler of <" in logged(caplog, logging.WARNING)[0]
    assert mail.sent == []


async def test_a_replica_that_waits_for_its_turn_pauses_and_stops_at_once(conn):
    mail = Mail(seconds=50)
    async with run_listeners(Outbox(conn, "email", mail), grace=100):
        await order(conn, 1)
        await trio.sleep(1)
        with trio.fail_after(5):
            async with run_listeners(waiting := Outbox(conn, "email", mail)):
                await trio.sleep(1)
                await waiting.pause()
                await trio.sleep(0.5)
                assert waiting.status.state is ListenerState.PAUSED
                waiting.resume()
                await trio.sleep(1)
    assert mail.sent == [1]


async def test_stop_leaves_the_event_to_another_replica_at_once(conn):
    async def stop(_):
        return STOP

    mail = Mail()
    async with run_listeners(Outbox(conn, "email", stop)) as running:
        await order(conn, 1)
        await running.wait()
    with trio.fail_after(1):
        await settle(Outbox(conn, "email", mail))
    assert mail.sent == [1]


async def test_a_process_that_does_not_run_it_can_wait_for_it(conn):
    mail = Mail(seconds=3)
    observer = Outbox(conn, "email", mail)
    with trio.move_on_after(5) as early:
        await observer.reached(await order(conn, 0))
    assert (early.cancelled_caught, await conn.last_number("outbox-email")) == (True, None)
    async with run_listeners(Outbox(conn, "email", mail)):
        await observer.reached(await order(conn, 1))
        assert mail.sent == [1]
        with trio.fail_after(5):
            await observer.reached(await conn.head())


async def delete_softly(conn):
    await conn.delete_stream("outbox-email", expected=ANY)


async def delete_for_ever(conn):
    await conn.delete_stream("outbox-email", expected=ANY, hard=True)


async def replace_metadata(conn):
    await conn.set_metadata("outbox-email", StreamMetadata(max_count=5))


async def damage_record(conn):
    await conn.update_metadata("outbox-email", custom={"outbox": {"format": 1}})


@pytest.mark.parametrize("lose", [delete_softly, delete_for_ever, replace_metadata, damage_record])
async def test_it_stops_if_its_progress_is_lost_and_a_new_name_begins_at_the_end(conn, lose):
    async def run_through_the_loss():
        async with run_listeners(Outbox(conn, "email", mail)):
            await lose(conn)
            await order(conn, 1)
            await trio.sleep(60)

    mail = Mail()
    for run in (run_through_the_loss, lambda: settle(Outbox(conn, "email", mail))):
        with pytest.raises(CheckpointError, match=r"has lost its progress.* a new name"):
            await run()
    async with run_listeners(renamed := Outbox(conn, "mail", mail)):
        await renamed.reached(await order(conn, 2))
    assert mail.sent == [2]


async def test_it_stops_if_its_stream_and_the_list_of_names_are_deleted(conn):
    await settle(Outbox(conn, "email", Mail()))
    await delete_softly(conn)
    await conn.delete_stream("trio_extreme_outboxes", expected=ANY)
    with pytest.raises(CheckpointError, match="has lost its progress"):
        await settle(Outbox(conn, "email", Mail()))


async def test_it_rejects_a_later_format_a_stream_in_use_and_another_source(conn):
    await order(conn, 1, "outbox-ours")
    await conn.update_metadata("outbox-later", custom={"outbox": {"format": 2}})
    await settle(Outbox(conn, "email", Mail(), stream="orders"))
    for name, text in [("ours", "is in use"), ("later", "upgrade trio_extreme"), ("email", "pass stream='orders'")]:
        with pytest.raises(CheckpointError, match=text):
            await settle(Outbox(conn, name, Mail()))


async def test_waiting_events_that_are_gone_stop_it_unless_it_accepts_that(conn):
    mail = Mail()
    await order(conn, 0)
    await settle(Outbox(conn, "email", mail, stream="order-1"))
    for number in (1, 2):
        await order(conn, number)
    await conn.update_metadata("order-1", truncate_before=2)
    with pytest.raises(HistoryIncomplete, match="whole_history=False"):
        await settle(Outbox(conn, "email", mail, stream="order-1"))
    await settle(Outbox(conn, "email", mail, stream="order-1", whole_history=False))
    assert mail.sent == [2]


async def test_the_reset_of_a_projection_repeats_no_mail(version, autojump_clock):
    mail = Mail()
    async with (
        open_node(port=None, version=version, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        open_admin(node.settings, connect=node.connect) as admin,
        run_listeners(Outbox(conn, "email", mail, stream="$ce-order")),
    ):
        for number in range(4):
            await order(conn, number, f"order-{number % 2}")
        await trio.sleep(10)
        await admin.reset_projection("$by_category")
        await trio.sleep(10)
        await order(conn, 4)
        await trio.sleep(10)
    assert mail.sent == [0, 1, 2, 3, 4]


@pytest.mark.service_user
async def test_a_user_who_may_write_no_metadata_needs_the_grant_in_the_error(conn):
    mail = Mail()
    with pytest.raises(AccessDenied, match="meta set --write-metadata GROUP -- outbox-email"):
        await settle(Outbox(conn, "email", mail))
    await conn.update_metadata("outbox-email", acl=Acl(write_metadata=GROUP), credentials=ADMIN)
    for number in (1, 2):
        async with run_listeners(outbox := Outbox(conn, "email", mail)):
            await outbox.reached(await order(conn, number))
    assert mail.sent == [1, 2]


async def test_a_replaced_listener_must_have_no_dead_letters(conn, path):
    async def fail(*_):
        raise OSError

    store = SqliteCheckpoints(path, run_sync=run_inline)
    options = {"name": "email", "start": END, "standby": True, "on_error": DeadLetter()}
    async with run_listeners(old := Listener(conn, "order-1", fail, checkpoints=store, **options)):
        await old.reached(await order(conn, 1))
    with pytest.raises(CheckpointError, match="has dead letters"):
        await settle(Outbox(conn, "email", Mail(), stream="order-1", replaces=store))
    await old.discard_dead_letters(await old.dead_letters())
    await settle(Outbox(conn, "email", Mail(), stream="order-1", replaces=store))


async def test_a_replaced_checkpoint_of_another_log_is_not_adopted(conn):
    store = MemoryCheckpoints()
    await order(conn, 1)
    await store.store("email", "7@order-1")
    with pytest.raises(CheckpointError, match=r"restore\.md"):
        await settle(Outbox(conn, "email", Mail(), stream="order-1", replaces=store))
    assert await conn.last_number("outbox-email") is None


@pytest.mark.parametrize("replaces", [lambda: "emial", MemoryCheckpoints], ids=["name", "store"])
async def test_a_new_environment_has_nothing_to_replace(conn, caplog, replaces):
    mail = Mail()
    await settle(*[Outbox(conn, name, Mail(), stream="order-1") for name in ("retired", "sms")])
    await settle(Outbox(conn, "other", Mail(), stream="order-2"))
    await order(conn, 0)
    await order(conn, 0, "order-2")
    await settle(Outbox(conn, "sms", Mail(), stream="order-1"))
    await conn.delete_stream("outbox-retired", expected=ANY, hard=True)
    async with run_listeners(outbox := Outbox(conn, "mail", mail, stream="order-1", replaces=replaces())):
        await outbox.reached(await order(conn, 1))
    assert mail.sent == [1]
    (warning,) = logged(caplog, logging.WARNING)
    assert "has found no progress to take over" in warning


@pytest.mark.parametrize("source", [{"stream": "order-1"}, {"filter": Filter.by_stream("order-")}], ids=str)
async def test_a_wrong_previous_name_loses_no_waiting_mail(conn, source):
    mail = Mail()
    async with run_listeners(outbox := Outbox(conn, "mail", mail, **source)):
        await outbox.reached(await order(conn, 0))
    await order(conn, 1)
    with pytest.raises(CheckpointError, match=r"replaces='mial'.* pass replaces='mail'"):
        await settle(Outbox(conn, "email", mail, replaces="mial", **source))
    assert [await conn.last_number(f"outbox-{name}") for name in ("mial", "email")] == [None, None]
    await settle(Outbox(conn, "email", mail, replaces="mail", **source))
    assert mail.sent == [0, 1]


async def test_wrong_arguments_are_rejected(conn):
    async def with_db(event, db): ...

    for name, handle, options, text in [
        ("", Mail(), {}, "name must be"),
        ("email", None, {}, "not callable"),
        ("email", with_db, {}, r"must take \(event\)"),
        ("email", Mail(), {"replaces": "email"}, "previous name"),
        ("email", Mail(), {"replaces": MemoryCheckpoints}, "checkpoint store"),
        ("email", Mail(), {"stream": "orders", "filter": Filter.by_type("Placed")}, "pass ALL"),
    ]:
        with pytest.raises(InvalidArgument, match=text):
            Outbox(conn, name, handle, **options)
    with pytest.raises(InvalidArgument, match="two listeners have the name"):
        await settle(Outbox(conn, "email", Mail()), Outbox(conn, "email", Mail()))


async def test_an_idempotency_key_never_changes_and_differs_for_each_message(conn):
    shared = UUID(int=1)
    for stream in ("order-1", "order-2"):
        await conn.append(stream, NewEvent("Placed", id=shared))
    first, second = await conn.read_event("order-1", 0), await conn.read_event("order-2", 0)
    assert idempotency_key(first, "receipt") == "926ede20-45dc-5f64-825e-8d028e22e96e"
    assert len({idempotency_key(event, purpose) for event in (first, second) for purpose in ("receipt", "sms")}) == 4
    await conn.append("order-3", NewEvent("Placed", id=UUID("00000000-0000-8000-8000-00000000abcd")))
    assert idempotency_key(await conn.read_event("order-3", 0), "receipt") == "85fc6ea1-cbe6-5835-b184-509bd57010df"
    for event, purpose in [(first, ""), (first.id, "receipt")]:
        with pytest.raises(InvalidArgument):
            idempotency_key(event, purpose)
