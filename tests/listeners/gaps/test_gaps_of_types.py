"""A checkpoint records the types that it has really passed, and how many functions they got."""

from dataclasses import dataclass

import pytest
import trio

from tests.listeners.gaps.shop import BOTH, STOCK
from tests.support.helpers import ignore
from tests.support.listening import running
from trio_extreme import (
    ALL,
    END,
    STOP,
    CheckpointError,
    DeadLetter,
    EventTypes,
    Filter,
    Handlers,
    InvalidArgument,
    MemoryCheckpoints,
    NewEvent,
    Skip,
)
from trio_extreme.telemetry import instrument

each_batch = pytest.mark.parametrize("batch", [None, 10])
each_stream = pytest.mark.parametrize("stream", [ALL, "stock-1"])


@dataclass
class Sold:
    pass


@dataclass
class Returned:
    pass


def with_otherwise(shop, *types):
    handlers = shop.handlers(*types)
    handlers.otherwise(shop.count)
    return handlers


# --- what is a gap


@each_stream
async def test_the_error_names_each_type(shop, stream):
    await shop.write("Sold 1", "Returned 1", "Lost 1")
    await shop.deploy("Sold", stream)
    await shop.is_stopped(r"checkpoint 'sales' .* type: 'Lost', 'Returned'\. ", "Sold Returned Lost Found", stream)


async def test_a_standby_stops_at_its_takeover(shop):
    store = shop.model.store()
    async with trio.open_nursery() as nursery:

        async def run_new(task_status):
            with pytest.raises(CheckpointError, match="'Returned'"):
                await shop.release("Sold Returned", checkpoints=store, standby=True).run(task_status=task_status)

        async with running(old := shop.release(checkpoints=store)):
            await old.reached(await shop.write("Sold 1"))
            await nursery.start(run_new)
            await old.reached(await shop.write("Returned 2"))


async def test_an_old_standby_outlives_the_removal_of_a_handler(shop):
    store = shop.model.store()
    async with running(new := shop.release(checkpoints=store)):
        await new.reached(await shop.write("Sold 1"))
        async with running(old := shop.release("Sold Returned", checkpoints=store, standby=True)):
            await old.reached(await shop.write("Returned 2"))
            await trio.sleep(30)


async def test_otherwise_is_a_function_for_all_types(shop):
    await shop.write("Sold 1")
    await shop.deploy()
    await shop.write("Lost 2")
    assert await shop.deploy(with_otherwise(shop, "Sold")) == [1, 2]
    await shop.write("Returned 3")
    await shop.deploy("Sold Lost")
    await shop.is_stopped("those that otherwise gets", with_otherwise(shop, "Sold"))


async def test_an_unknown_type_that_was_skipped_is_a_gap(shop):
    await shop.write("Returned 1")
    await shop.deploy(Handlers(EventTypes(Sold)), on_error=Skip())
    await shop.is_stopped("'Returned'", "Returned")


async def test_a_model_that_joins_for_new_types_is_no_gap(shop):
    await shop.write("Sold 1")
    await shop.deploy(Handlers.all(shop.handlers("Sold"), shop.handlers("Sold", "Returned")))
    models = [shop.handlers("Sold", "Returned") for _ in range(2)]
    await shop.write("Returned 2")
    assert await shop.deploy(Handlers.all(*models, shop.handlers("Returned"))) == [1, 1, 2, 2, 2]
    await shop.is_stopped("'Sold'", Handlers.all(*models, shop.handlers("Sold")))


async def test_traced_handlers_are_compared(shop):
    trace = instrument(shop.conn).traced
    await shop.write("Sold 1", "Returned 2")
    await shop.deploy(trace(shop.handlers("Sold")))
    await shop.is_stopped("'Returned'", trace(Handlers.all(shop.handlers("Sold"), trace(shop.handlers("Returned")))))


async def test_handlers_that_are_registered_as_a_function_are_compared(shop):
    def nested(*types):
        outer = shop.handlers("Sold")
        outer.otherwise(shop.handlers(*types))
        return outer

    await shop.write("Sold 1", "Lost 2", "Returned 3")
    for _ in range(2):
        assert await shop.deploy(nested("Lost")) == [1, 2]
    await shop.is_stopped(r"type: 'Returned'\. ", nested("Lost", "Returned"))


async def test_a_plain_function_keeps_the_record_and_is_not_stopped(shop):
    await shop.write("Returned 1")
    await shop.deploy()
    await shop.write("Sold 2", "Lost 3")
    assert await shop.deploy(shop.count) == [2, 3]
    await shop.deploy("Sold Lost")
    await shop.is_stopped("'Returned'", "Returned")


class OwnCall(Handlers):
    async def __call__(self, event, db):
        pass


class OwnDecode(EventTypes):
    def decode(self, event):
        return Returned()


@pytest.mark.parametrize("handlers", [OwnCall(), Handlers(OwnDecode(Returned))], ids=["call", "decode"])
async def test_code_that_chooses_the_function_may_have_handled_any_type(shop, handlers):
    await shop.write("Lost 1")
    await shop.deploy()
    await shop.write("Refunded 2")
    await shop.deploy(handlers)
    assert await shop.deploy("Refunded") == []


# --- only what was committed counts


@each_batch
async def test_an_event_after_a_failure_is_not_passed(shop, batch):
    await shop.write("Sold 1", "Lost 2", "Returned 3")
    with pytest.raises(KeyError):
        await shop.deploy(shop.handlers("Sold", failing=["Lost"]), batch=batch)
    assert await shop.deploy("Sold Lost Returned") == [1, 2, 3]


@each_batch
async def test_a_dead_letter_and_the_events_behind_it_are_not_passed(shop, batch):
    await shop.write("Sold 1")
    old = shop.handlers(failing=["Sold"])
    await shop.deploy(old, on_error=DeadLetter(), batch=batch)
    await shop.write("Returned 1", "Lost 2")
    await shop.deploy(old, on_error=DeadLetter(), batch=batch)
    await shop.is_stopped(r"type: 'Lost'\. ", "Sold Returned Lost", on_error=DeadLetter())
    both = Handlers.all(shop.handlers("Sold", "Returned"), shop.handlers("Sold"))
    assert await shop.deploy(both, on_error=DeadLetter()) == [1, 1, 1]


# --- listeners that record nothing


@pytest.mark.parametrize("options", [{"start": END}, {"checkpoints": MemoryCheckpoints()}], ids=["end", "memory"])
async def test_a_mailer_gets_a_new_mail_for_an_old_type(shop, options):
    sent = []

    async def send(event, *_):
        sent.append(event.json())

    for types, events in (["Sold"], []), (["Sold"], ["Sold 1", "Lost 2"]), (["Sold", "Lost"], ["Lost 3"]):
        for event in events:
            await shop.write(event)
        mails = Handlers()
        mails.on(*types)(send)
        async with running(listener := shop.release(mails, **options)):
            await listener.catch_up()
    assert sent == [1, 3]
    with pytest.raises(InvalidArgument, match="leave out accept_gaps"):
        await listener.accept_gaps()


async def test_a_checkpoint_with_nothing_to_record_stays_in_format_4(shop):
    await shop.write("Sold 1")
    await shop.deploy(shop.count, "stock-1", name="a")
    await shop.deploy(ignore, filter=None, name="b")
    await shop.deploy(start=END, name="c")
    await shop.release("Sold", "stock-1", name="a").accept_gaps()
    assert ["format" in text for text in shop.texts()] == [False] * 3


# --- a full list


@pytest.fixture
async def crowded(shop):
    """A shop whose checkpoint has passed `Returned` after more types than it lists."""

    async def pass_types(stream):
        await shop.conn.append("stock-1", [NewEvent(f"Type{number}") for number in range(1000)])
        await shop.write("Returned 1", "Sold 1")
        await shop.deploy("Sold Lost", stream, batch=500, filter=None)
        assert len(*shop.texts()) < 2000

    return pass_types


@each_stream
async def test_the_server_is_asked_for_a_type_that_a_full_list_lacks(shop, crowded, stream):
    await crowded(stream)
    await shop.is_stopped("'Returned'", "Sold Returned", stream, filter=None)
    await shop.is_stopped("otherwise", with_otherwise(shop, "Sold"), stream, filter=None)
    await shop.write("Found 1")
    assert await shop.deploy("Sold Found", stream, filter=None) == [1, 1]
    assert await shop.deploy("Sold Found Lost", stream, filter=None) == [1, 1]
    await shop.write("Lost 1")
    await shop.deploy("Sold", stream, filter=None)
    await shop.is_stopped("'Lost'", "Sold Lost", stream, filter=None)


@pytest.mark.parametrize("remedy", ["patch", "accept"])
async def test_the_remedies_work_with_a_full_list(shop, crowded, remedy):
    await crowded(ALL)
    new = shop.release("Sold Returned", filter=None)
    await (new.patch(shop.handlers("Returned"), atomic=True) if remedy == "patch" else new.accept_gaps())
    await shop.write("Sold 2")
    for _ in range(2):
        assert await shop.deploy("Sold Returned", filter=None) == [1] * (1 + (remedy == "patch")) + [2]


# --- the remedies


@pytest.fixture
async def late(shop):
    """The positions of the events of a report that lacks its returns."""
    written = [await shop.write(event) for event in ("Returned 1", "Sold 2", "Returned 3")]
    await shop.deploy()
    return [each.position for each in written]


async def stop(event, db):
    return STOP


@pytest.mark.parametrize("flaw", ["other type", "later events", "stop", "one stream", "error"])
async def test_a_patch_that_leaves_events_out_closes_no_gap(shop, late, flaw):
    before = shop.texts()
    script = shop.release("Sold Returned", filter=Filter.by_stream("stock-1") if flaw == "one stream" else STOCK)
    if flaw == "error":
        with pytest.raises(KeyError):
            await script.patch(shop.fail, atomic=True)
    else:
        handle = {"other type": shop.handlers("Lost"), "stop": stop}.get(flaw, ignore)
        await script.patch(handle, late[1] if flaw == "later events" else 0, atomic=True)
    assert shop.texts() == before
    await shop.is_stopped("'Returned'", "Sold Returned")


async def test_a_patch_with_all_functions_applies_no_event_twice(shop, late):
    script = shop.release("Sold Returned")
    with pytest.raises(InvalidArgument, match=r"already applied, of type 'Sold'.* only the missing functions"):
        await script.patch(shop.handlers("Sold", "Returned"), atomic=True)
    assert shop.model.rows() == [2]
    await script.patch(shop.handlers("Returned"), atomic=True)
    assert sorted(await shop.deploy("Sold Returned")) == [1, 2, 3]


async def test_a_patch_from_the_start_of_the_listener_closes_the_gap(shop):
    await shop.write("Returned 1", "Returned 1", "Sold 1")
    await shop.deploy("Sold", "stock-1", start=1)
    await shop.release("Sold Returned", "stock-1", start=1).patch(shop.handlers("Returned"), 1, atomic=True)
    assert await shop.deploy("Sold Returned", "stock-1", start=1) == [1, 1]


@pytest.mark.parametrize("standby", [False, True])
async def test_an_old_replica_survives_a_patch_and_opens_the_gap_again(shop, late, standby):
    async with running(old := shop.release(standby=standby)):
        await shop.release("Sold Returned").patch(shop.handlers("Returned"), atomic=True)
        await old.reached(await shop.write("Sold 4", "Returned 5"))
    assert shop.model.rows() == [1, 2, 3, 4]
    await shop.is_stopped("'Returned'", "Sold Returned")


async def test_a_listener_does_not_take_accepted_gaps_for_the_work_of_a_rival(shop):
    async with running(old := shop.release("Sold", "stock-1")):
        await old.reached(await shop.write("Sold 1"))
        await shop.release("Sold Returned", "stock-1").accept_gaps()
        await old.reached(await shop.write("Sold 1"))
    assert shop.model.rows() == [1, 1]


async def test_an_old_replica_that_runs_after_a_rebuild_opens_the_gap_again(shop, late):
    await shop.release("Sold Returned").rebuild(shop.clear)
    await shop.deploy()
    await shop.is_stopped("'Returned'", "Sold Returned")


async def test_a_backfill_can_follow_the_deploy_of_its_handler(shop, late):
    new = shop.release("Sold Returned")
    await new.accept_gaps()
    async with running(new):
        await new.patch(shop.handlers("Returned"), atomic=True)
        await new.reached(await shop.write("Returned 4"))
    assert await shop.deploy("Sold Returned") == [1, 2, 3, 4]


async def test_a_rollback_brings_back_a_handler_that_nobody_needs(shop):
    for types, number in ("Sold Delivered", 1), ("Sold", 2):
        await shop.write(f"Delivered {number}")
        await shop.deploy(types)
    await shop.is_stopped("'Delivered'", "Sold Delivered")
    await shop.release("Sold Delivered").accept_gaps()
    await shop.write("Delivered 3")
    assert await shop.deploy("Sold Delivered") == [1, 3]


async def test_gaps_are_accepted_for_one_release(shop, late):
    await shop.write("Lost 4")
    await shop.deploy()
    await shop.release("Sold Returned").accept_gaps()
    await shop.is_stopped("'Lost', 'Returned'", "Sold Returned Lost")
    await shop.is_stopped("'Returned'", "Sold Returned", filter=BOTH)
    await shop.write("Sold 5")
    await shop.deploy("Sold Returned")
    await shop.is_stopped(r"type: 'Lost'\. ", "Sold Returned Lost")


async def test_gaps_cannot_be_accepted_under_a_wrong_name(shop, late):
    with pytest.raises(CheckpointError, match="has no checkpoint 'sails'"):
        await shop.release("Sold Returned", name="sails").accept_gaps()
    assert len(shop.texts()) == 1


# --- the text


async def test_a_record_that_is_cut_off_is_reported(shop, late):
    shop.model.query("UPDATE trio_extreme_checkpoints SET checkpoint = substr(checkpoint, 1, length(checkpoint) - 9)")
    await shop.is_stopped("damaged after ';format=5'.*remove")
    shop.model.query(
        "UPDATE trio_extreme_checkpoints SET checkpoint = substr(checkpoint, 1, instr(checkpoint, ';format=5') - 1)"
    )
    assert await shop.deploy() == [2]


async def test_names_that_look_like_a_record_stay_names(shop):
    odd = 'a;format=5{"others":0}'
    await shop.write("Sold 1", category=odd)
    await shop.conn.append(odd, NewEvent.json("Sold", 2))
    for _ in range(2):
        await shop.deploy("Sold Lost", filter=Filter.by_stream(f"{odd}-", "b'%s\\\N{SNOWMAN}"), name="filter")
        await shop.deploy(shop.count, odd, name="function")
        await shop.deploy("Sold", odd, name="end", start=END)
    assert shop.model.rows() == [1, 2]
