"""An event of an unknown type is never parked, and the log of each error policy names the remedy."""

import logging
from dataclasses import dataclass

import pytest
import trio

from tests.support.listening import listen, run_for
from tests.support.read_models import SqliteModel
from trio_extreme import (
    START,
    DeadLetter,
    EventTypes,
    GroupListener,
    Handlers,
    MemoryCheckpoints,
    NakAction,
    NewEvent,
    Park,
    PersistentSettings,
    Retry,
    Skip,
    UnknownEventType,
)

pytestmark = pytest.mark.versions("5.0.11", "26.1")

GROUP_PARKED = "$persistentsubscription-bikes::billing-parked"


@dataclass
class Docked:
    cents: int


@dataclass
class Fined:
    cents: int


def billing(billed, *classes, strict=None, ignore=()):
    async def bill(event, *_):
        billed.append(event.body.cents)

    handlers = Handlers(EventTypes(*classes, ignore=ignore), strict=strict)
    handlers.on(*classes)(bill)
    return handlers


async def write(conn):
    await conn.ensure_persistent("bikes", "billing", PersistentSettings(start_from=START, max_retry_count=2))
    await conn.append("bikes", [NewEvent.of(body) for body in (Docked(1), Fined(2), Docked(3))])


async def parked(conn):
    return [
        event.number for name in (GROUP_PARKED, "parked") async for event in conn.read_stream(name, missing_ok=True)
    ]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"concurrency": 4},
        *({"on_error": each} for each in (Park(), Park("parked"), NakAction.PARK, NakAction.RETRY, None)),
    ],
    ids=str,
)
async def test_old_workers_stop_however_often_they_start_and_a_new_one_gets_the_event(conn, options):
    billed = []
    await write(conn)
    for _ in range(5):
        with pytest.raises(UnknownEventType, match="Fined"):
            await run_for(GroupListener(conn, "bikes", "billing", billing(billed, Docked), **options))
    await run_for(GroupListener(conn, "bikes", "billing", billing(billed, Docked, Fined), **options))
    assert (sorted(billed), await parked(conn)) == ([1, 2, 3], [])


@pytest.mark.parametrize("on_error", [Park("parked"), Retry(then=Park("parked"))], ids=["park", "retry"])
@pytest.mark.parametrize("options", [{}, {"batch": 10}, {"concurrency": 4, "key": lambda event: event.stream}])
async def test_an_old_listener_stops_instead_of_parking(conn, on_error, options):
    billed = []
    options = options | {"checkpoints": MemoryCheckpoints(), "on_error": on_error}
    await write(conn)
    with pytest.raises(UnknownEventType, match="Fined"):
        await run_for(listen(conn, billing(billed, Docked), "bikes", **options))
    await run_for(listen(conn, billing(billed, Docked, Fined), "bikes", **options))
    # Without a transaction, a batch that fails repeats its first events.
    assert (set(billed), billed[-2:], await parked(conn)) == ({1, 2, 3}, [2, 3], [])


async def test_a_handler_that_cannot_decode_another_event_is_parked(conn, caplog):
    async def handle(event):
        if event.number == 0:
            EventTypes(Docked).decode(await conn.read_event("bikes", 1))

    await write(conn)
    await run_for(GroupListener(conn, "bikes", "billing", handle))
    assert await parked(conn) == [0]
    assert "ignore=" in caplog.messages[-1]
    assert "strict=False" not in caplog.text


@pytest.mark.parametrize("on_error", [Skip(), NakAction.SKIP], ids=str)
async def test_a_worker_that_skips_keeps_skipping(conn, caplog, on_error):
    billed = []
    await write(conn)
    await run_for(GroupListener(conn, "bikes", "billing", billing(billed, Docked), on_error=on_error))
    assert (billed, await parked(conn)) == ([1, 3], [])
    assert "strict=False" in caplog.text


@pytest.mark.parametrize("on_error", [Retry(None), Retry(then=Skip()), DeadLetter()], ids=["retry", "skip", "letter"])
@pytest.mark.parametrize("remedy", [{"ignore": ["Seen{0}"]}, {"strict": False}], ids=str)
async def test_each_line_of_the_log_names_the_remedies_and_no_data(conn, tmp_path, caplog, on_error, remedy):
    billed = []
    options = {"checkpoints": SqliteModel(tmp_path / "bikes.db").store(), "on_error": on_error}
    await conn.append("bikes", [NewEvent.json("Seen{0}", {"rider": "Ana Lopez"}), NewEvent.of(Docked(1))])
    with trio.move_on_after(100):
        await listen(conn, billing(billed, Docked), "bikes", **options).run()
    lines = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    failures = [line for line in lines if "raised UnknownEventType" in line]
    assert len(failures) >= 2
    assert [
        line for line in failures if not all(part in line for part in ("'Seen{0}'", "ignore=", "strict=False"))
    ] == []
    assert "Ana Lopez" not in caplog.text
    assert billed == ([1] if on_error == Retry(then=Skip()) else [])
    await run_for(listen(conn, billing(billed, Docked, **remedy), "bikes", **options))
    assert billed == [1]


async def test_a_dead_letter_whose_type_has_become_unknown_names_the_remedies(conn, tmp_path, caplog):
    async def fail(event, db):
        raise KeyError

    billed = []
    options = {"checkpoints": SqliteModel(tmp_path / "bikes.db").store(), "on_error": DeadLetter()}
    await conn.append("bikes", NewEvent.of(Fined(2)))
    for handle in fail, billing(billed, Docked), billing(billed, Docked, Fined):
        await run_for(listen(conn, handle, "bikes", **options))
    (line,) = [line for line in caplog.messages if "keeps its dead letter" in line]
    assert ("strict=False" in line, billed) == (True, [2])
