"""A release that would handle events which its checkpoint has passed stops at its start, and each remedy works."""

import pytest

from tests.listeners.gaps.shop import BOTH, Shop
from tests.support.apis import each_api
from tests.support.read_models import PostgresModel, SqliteModel
from trio_extreme import DeadLetter, Filter
from trio_extreme.testing import serve_event_store

pytestmark = [each_api, pytest.mark.slow]

LAYOUTS = {"plain": {"standby": True}, "batch": {"standby": True, "batch": 10}, "partitions": {"partitions": 3}}
PARTITIONS = pytest.param("partitions", marks=pytest.mark.postgres)

RETURNED = r"for their type: 'Returned'\. .*new version.*rebuild\(\).*atomic=True.*accept_gaps\(\)"
only_partitions = pytest.mark.parametrize("layout", [PARTITIONS])


@pytest.fixture(params=["plain", "batch", PARTITIONS])
def layout(request):
    return request.param


@pytest.fixture
def play(face, layout, path, request):
    """Return a decorator that runs a story."""
    model = PostgresModel(request.getfixturevalue("dsn")) if layout == "partitions" else SqliteModel(path)

    async def main(story):
        with serve_event_store(version="26.1") as server:
            async with face.block(face.module.open_connection(server.settings)) as conn:
                await story(Shop(conn, model, face, **LAYOUTS[layout]))

    return lambda story: face.run(main(story))


def test_a_late_handler_needs_a_rebuild(face, play):
    @play
    async def _(shop):
        await shop.write("Sold 1", "Sold 2", "Returned 3", "Sold 4")
        assert await shop.deploy("Sold") == [1, 2, 4]
        await shop.write("Returned 5")
        await shop.is_stopped(RETURNED, "Sold Returned")
        await face.do(shop.release("Sold Returned").rebuild(face.function(shop.clear)))
        assert await shop.deploy("Sold Returned") == [1, 2, 3, 4, 5]


def test_a_corrected_typo_needs_a_patch(face, play):
    @play
    async def _(shop):
        await shop.write("Sold 1", "Returned 2")
        await shop.deploy("Sold Retruned")
        await shop.is_stopped(RETURNED, "Sold Returned")
        await face.do(shop.release("Sold Returned").patch(shop.handlers("Returned"), atomic=True))
        await shop.write("Returned 3")
        assert await shop.deploy("Sold Returned") == [1, 2, 3]


def test_a_standby_stops_while_the_old_replica_works(face, play):
    @play
    async def _(shop):
        async with shop.running(old := shop.release("Sold")):
            await face.do(old.reached(await shop.write("Sold 1", "Returned 2")))
            await shop.is_stopped(RETURNED, "Sold Returned")
            await face.do(old.reached(await shop.write("Sold 3")))
        assert shop.model.rows() == [1, 3]


def test_a_wider_filter_needs_a_patch(face, play):
    @play
    async def _(shop):
        async def count_outlets(event, db):
            if event.stream.startswith("outlet-"):
                await shop.count(event, db)

        count = face.function(shop.count)
        await shop.write("Sold 1", category="outlet")
        await shop.write("Sold 2", "Sold 3", "Sold 4", "Sold 5")
        await shop.deploy(count)
        await shop.is_stopped("filter.*such as.*outlet-1/0", count, filter=BOTH)
        await face.do(shop.release(count, filter=BOTH).patch(face.function(count_outlets), atomic=True))
        assert await shop.deploy(count, filter=BOTH) == [1, 2, 3, 4, 5]


def test_a_filter_without_a_new_type_needs_a_rebuild(face, play):
    @play
    async def _(shop):
        wide = Filter.by_type("Sold", "Returned")
        await shop.write("Returned 1", "Sold 2", "Sold 3", "Sold 4", "Sold 5")
        await shop.deploy("Sold", filter=Filter.by_type("Sold"))
        await shop.is_stopped("such as.*stock-1/0 Returned", "Sold Returned", filter=wide)
        await face.do(shop.release("Sold Returned", filter=wide).rebuild(face.function(shop.clear)))
        assert await shop.deploy("Sold Returned", filter=wide) == [1, 2, 3, 4, 5]


def test_a_rollback_over_a_dead_letter_needs_a_patch(face, play):
    @play
    async def _(shop):
        await shop.write("Sold 1", "Returned 2")
        await shop.deploy(shop.handlers("Sold", failing=["Returned"]), on_error=DeadLetter())
        async with shop.running(old := shop.release("Sold", on_error=DeadLetter())):
            while await face.do(old.dead_letters()):
                await face.sleep(0.05)
        await shop.is_stopped(RETURNED, "Sold Returned", on_error=DeadLetter())
        await face.do(shop.release("Sold Returned").patch(shop.handlers("Returned"), atomic=True))
        assert await shop.deploy("Sold Returned", on_error=DeadLetter()) == [1, 2]


def test_a_model_that_joins_needs_a_patch(face, play):
    @play
    async def _(shop):
        second = shop.handlers("Sold")
        both = shop.combine(shop.handlers("Sold"), second)
        await shop.write("Sold 1")
        await shop.deploy("Sold")
        await shop.is_stopped("for their type: 'Sold'", both)
        await face.do(shop.release(both).patch(second, atomic=True))
        await shop.write("Sold 2")
        assert await shop.deploy(both) == [1, 1, 2, 2]


def test_a_workflow_accepts_the_gap_once_while_the_old_replica_works(face, play):
    @play
    async def _(shop):
        async with shop.running(old := shop.release("Sold")):
            await face.do(old.reached(await shop.write("Sold 1", "Returned 2")))
            await face.do(shop.release("Sold Returned").accept_gaps())
            await face.do(old.reached(await shop.write("Returned 3", "Returned 4", "Sold 5")))
        await shop.write("Returned 6")
        assert await shop.deploy("Sold Returned") == [1, 5, 6]
        # The rollback opens another gap.
        await shop.write("Returned 6")
        await shop.deploy("Sold")
        await shop.is_stopped(RETURNED, "Sold Returned")


def test_changes_that_miss_nothing_do_not_stop(play):
    @play
    async def _(shop):
        await shop.write("Sold 1", "Delivered 2")
        await shop.deploy("Sold")
        await shop.deploy("Sold Returned", filter=BOTH)
        await shop.write("Returned 3", category="outlet")
        await shop.deploy("Sold Returned", filter=BOTH)
        await shop.write("Sold 4")
        await shop.deploy("Sold")
        assert await shop.deploy("Sold Returned", filter=BOTH) == [1, 3, 4]


@only_partitions
def test_a_changed_key_needs_another_version(face, play):
    def by_length(event):
        return len(event.stream)

    @play
    async def _(shop):
        async with shop.running(old := shop.release(key=lambda event: event.stream)):
            while len(old.status.partitions) < 3:
                await face.sleep(0.05)
            await face.do(old.reached(await shop.write("Sold 1", "Sold 2")))
            await shop.is_stopped(r"key= returns another value for .*stock-.*key_version= than '1'", key=by_length)
        await shop.write("Sold 3")
        assert await shop.deploy(key=by_length, key_version=2) == [1, 2, 3]
