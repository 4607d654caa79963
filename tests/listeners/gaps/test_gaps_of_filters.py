"""After a change of the filter, a listener searches the log for events that it needs and has not received."""

import pytest
import trio

from tests.listeners.gaps.shop import BOTH, STOCK
from tests.support.helpers import ignore
from tests.support.listening import running
from trio_extreme import CheckpointBeyondEnd, CheckpointError, Filter, NewEvent, open_connection
from trio_extreme.embedded import open_node

SEARCH = "searches the events"

BUILT_IN_INDEXES = [Filter.by_index("$idx-ce-stock"), Filter.by_index("$idx-et-Sold")]


async def test_filters_change_without_missing_anything(shop, version, caplog):
    filters = [
        STOCK,
        BOTH,
        Filter.by_stream(regex="^(stock|outlet)-"),
        Filter.by_type("Sold"),
        Filter.exclude_system(),
        None,
        STOCK,
    ]
    for number, filter_ in enumerate(filters):
        await shop.write("Delivered 9", f"Sold {number}")
        assert await shop.deploy(filter=filter_) == list(range(number + 1))
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    # A connection warns once if its server cannot filter.
    assert ["does not filter" in message for message in warnings] == ([True] if version == "4.1.1" else [])


async def test_a_filter_is_narrowed_in_steps_and_restored(shop):
    all_three = Filter.by_stream("stock-", "outlet-", "web-")
    await shop.write("Sold 1", category="web")
    await shop.deploy(filter=all_three)
    await shop.write("Sold 2", category="outlet")
    await shop.deploy(filter=BOTH)
    await shop.write("Sold 3")
    await shop.deploy(filter=STOCK)
    await shop.write("Sold 4")
    assert await shop.deploy(filter=all_three) == [1, 2, 3, 4]
    assert "earlier" not in shop.texts()[0]


async def test_a_filter_that_was_narrowed_has_missed_an_event(shop):
    await shop.write("Sold 1", category="outlet")
    await shop.deploy(filter=BOTH)
    await shop.write("Sold 2", category="outlet")
    await shop.write("Sold 3")
    await shop.deploy()
    await shop.is_stopped("such as.*outlet-2/0", filter=BOTH)


async def test_a_narrower_filter_needs_no_search(shop, caplog):
    caplog.set_level("INFO")
    for filter_ in None, Filter.exclude_system(), Filter.by_type("So", "Re"), Filter.by_type("Sold"):
        await shop.write("Sold 1")
        await shop.deploy(filter=filter_)
    assert SEARCH not in caplog.text


async def test_a_type_that_only_the_old_filter_has_left_out_is_remembered(shop):
    await shop.write("Returned 1", category="outlet")
    for filter_ in STOCK, BOTH:
        await shop.write("Sold 2")
        await shop.deploy(filter=filter_)
    await shop.is_stopped("'Returned'", "Sold Returned", filter=BOTH)


async def test_events_before_the_start_are_no_gap(shop):
    await shop.write("Sold 1", category="outlet")
    start = (await shop.write("Sold 2")).position
    await shop.deploy(start=start)
    assert await shop.deploy(start=start, filter=BOTH) == [2]


async def test_a_function_needs_system_events_only_if_its_filter_names_them(shop):
    await shop.conn.update_metadata("stock-1", max_count=5)
    await shop.write("Sold 1")
    await shop.deploy(ignore, filter=Filter.exclude_system())
    await shop.is_stopped(r"such as.*\$metadata", ignore, filter=Filter.by_type("Sold", "$metadata"))
    await shop.is_stopped(r"such as.*\$metadata", "$metadata", filter=None)
    await shop.deploy(ignore, filter=None)


async def test_a_link_counts_with_its_own_stream(shop):
    await shop.write("Sold 1", category="outlet")
    await shop.conn.append("stock-links", NewEvent("$>", b"0@outlet-1"))
    assert await shop.deploy(resolve_links=True) == [1]
    await shop.deploy(resolve_links=True, filter=Filter.by_stream(regex="^stock"))


@pytest.mark.parametrize("version", ["26.1"])
@pytest.mark.parametrize("index", BUILT_IN_INDEXES, ids=repr)
async def test_an_index_is_compared_with_a_filter(shop, index):
    for filter_ in index, STOCK, index:
        await shop.write("Sold 1")
        await trio.sleep(5)
        await shop.deploy(filter=filter_)
    await shop.write("Lost 2", category="outlet")
    await shop.write("Sold 1")
    await trio.sleep(5)
    assert await shop.deploy(filter=index) == [1] * 4
    await shop.is_stopped("such as.*outlet-2", "Sold Lost", filter=BOTH)


async def test_a_standby_searches_again_at_its_takeover(shop):
    store = shop.model.store()
    async with trio.open_nursery() as nursery:

        async def run_new(task_status):
            with pytest.raises(CheckpointError, match=r"such as.*outlet-2"):
                await shop.release(checkpoints=store, standby=True, filter=BOTH).run(task_status=task_status)

        async with running(old := shop.release(checkpoints=store)):
            await old.reached(await shop.write("Sold 1"))
            await nursery.start(run_new)
            await shop.write("Sold 2", category="outlet")
            await old.reached(await shop.write("Sold 3"))


async def test_a_takeover_does_not_search_the_same_events_again(shop, caplog):
    caplog.set_level("INFO")
    store = shop.model.store()
    new = shop.release(checkpoints=store, standby=True, filter=BOTH)
    async with trio.open_nursery() as nursery:
        async with running(old := shop.release(checkpoints=store)):
            await old.reached(await shop.write("Sold 1"))
            await old.pause()
            await nursery.start(new.run)
        await new.reached(await shop.write("Sold 2", category="outlet"))
        nursery.cancel_scope.cancel()
    assert (shop.model.rows(), caplog.text.count(SEARCH)) == ([1, 2], 1)


async def test_a_checkpoint_of_a_longer_log_is_reported_as_that(shop, version):
    await shop.write(*["Sold 1"] * 20)
    await shop.deploy()
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as shop.conn,
    ):
        with pytest.raises(CheckpointBeyondEnd):
            await shop.deploy(filter=BOTH)


@pytest.fixture
async def widened(shop):
    await shop.write("Sold 1", "Lost 2", category="outlet")
    await shop.write("Delivered 3")
    await shop.deploy()


async def test_a_patch_without_the_function_closes_no_gap(shop, widened):
    await shop.release(filter=BOTH).patch(shop.handlers("Found"), atomic=True)
    await shop.is_stopped("such as.*outlet-1", filter=BOTH)


async def test_a_patch_remembers_the_types_that_still_have_no_function(shop, widened):
    await shop.release(filter=BOTH).patch(shop.handlers("Sold"), atomic=True)
    assert await shop.deploy(filter=BOTH) == [1]
    await shop.is_stopped("'Lost'", "Sold Lost", filter=BOTH)


async def test_a_patch_does_not_close_what_only_an_earlier_filter_selects(shop):
    await shop.write("Returned 1", category="outlet")
    for filter_ in BOTH, STOCK:
        await shop.write("Sold 2")
        await shop.deploy(filter=filter_)
    await shop.release("Sold Returned").patch(shop.handlers("Returned"), atomic=True)
    await shop.is_stopped("such as.*outlet-1", "Sold Returned", filter=BOTH)


async def test_an_accepted_filter_is_not_searched(shop, widened, caplog):
    caplog.set_level("INFO")
    await shop.release(filter=BOTH).accept_gaps()
    for rows in [4], [4, 4]:
        await shop.write("Sold 4", category="outlet")
        assert await shop.deploy(filter=BOTH) == rows
    assert SEARCH not in caplog.text


async def test_only_the_hash_of_a_filter_is_known_in_format_4(shop, widened, caplog):
    (text,) = shop.texts()
    shop.model.query(f"UPDATE trio_extreme_checkpoints SET checkpoint = '{text.partition(';format')[0]}'")  # noqa: S608
    await shop.write("Sold 4")
    assert await shop.deploy(filter=BOTH) == [4]
    assert "was stored with another filter" in caplog.text
