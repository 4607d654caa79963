"""A command says what it is for. The second use of a purpose or an id raises, and a retry or a redelivery does not."""

import json
import re
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from uuid import UUID

import pytest
import trio
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import sessionmaker

from tests.bridge.conftest import server, settings
from tests.support.accounts import cause, warnings_in
from tests.support.apis import each_api, handle_until
from tests.support.bridge_apis import in_face, opened
from tests.support.pages import read_page
from tests.support.upgrade_steps import code_in_step
from trio_extreme import (
    ALL,
    START,
    STOP,
    Aggregates,
    DeadLetter,
    EventTypes,
    Filter,
    Handlers,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    Park,
    PersistentSettings,
    Retry,
    Skip,
    SqliteCheckpoints,
    blocking,
    run_listeners,
)
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["server", "settings"]

USED = "this call of a handler has already used"
grpc_only = pytest.mark.parametrize("version", ["26.1"])


@dataclass
class Booked:
    amount: int


def ledger(conn, kind=Aggregates, **options):
    return kind(conn, EventTypes(Booked), initial=list, evolve=lambda seen, event: [*seen, event.amount], **options)


def book(amount):
    return lambda _: [Booked(amount)]


def pay(*_):
    return [Booked(-10)], [Booked(10)]


def reject(*_):
    raise ValueError("no")


async def deliver(conn, handle, **options):
    """Give a handler the only event of the stream "orders"."""

    async def once(event):
        await handle(event)
        return STOP

    if await conn.last_number("orders") != 0:
        await conn.append("orders", NewEvent("Placed"))
    await Listener(conn, "orders", once, checkpoints=MemoryCheckpoints(), **options).run()


def in_step(symptom, start):
    """Return the keyword argument that an upgrade step tells readers to pass, as a function of its variables."""
    (code,) = [code for code in code_in_step(symptom) if code.startswith(start) and code != start]
    return lambda **names: eval(f"dict({code})", names)  # noqa: S307 - our own changelog


# --- a cause needs a purpose


@grpc_only
@each_api
@pytest.mark.parametrize("on_error", [None, Skip(), Retry(3, then=Park("parked"))], ids=["default", "skip", "park"])
@in_face
async def test_two_services_without_a_purpose_stop_and_with_one_both_are_charged(face, settings, on_error):
    def service(amount, **purpose):
        async def charge(event):
            await face.do(ledger(conn, api.Aggregates).decide("a", book(amount), cause=event, **purpose))
            return STOP

        return api.Listener(conn, "orders", face.function(charge), checkpoints=MemoryCheckpoints(), on_error=on_error)

    api = face.module
    async with opened(face, settings) as conn:
        await face.do(conn.append("orders", NewEvent("Placed")))
        with pytest.raises(InvalidArgument, match=r'cause= needs a purpose=.* pass purpose=""'):
            await face.do(service(30).run())
        await face.do(service(30, purpose="price").run())
        await face.do(service(5, purpose="shipping").run())
        assert await face.do(ledger(conn, api.Aggregates).load("a")) == ([30, 5], 1)


STORED_BY_0_15 = [
    ("a", "89e5ea02-9c06-8290-b0dc-1b4fd7382ff1", 0),
    ("a", "9b99f2f4-5af7-8f4f-a1ad-0148b56ff849", 1),
    ("a", "40cceff5-6b75-8435-9441-19fbdd3be9c5", 2),
    ("a", "91324d9d-b9e8-8f0f-8a37-6836c4edde47", 3),
    ("firm", "f094dd3f-5947-8c0d-9e30-09263b3d6b1f", -10),
    ("ana", "b26d174c-51aa-8202-9fb9-b04aea35850c", 10),
]
"""The stream, id and amount of the events that 0.15.0 has stored for the commands of the next test."""


@grpc_only
@each_api
@in_face
async def test_after_the_upgrade_step_the_commands_of_0_15_are_duplicates(face, settings):
    unnamed, results = in_step("`cause=` without `purpose=`", "purpose=")(), []

    async def react(event):
        commands = [
            {"cause": event, **unnamed},
            {"cause": event, "purpose": "fee"},
            {"id": "request-17"},
            {"cause": event, "id": UUID(int=2)},
        ]
        results.extend([await face.do(accounts.decide("a", reject, **arguments)) for arguments in commands])
        results.extend(await face.do(accounts.decide_with("firm", [(accounts, "ana")], reject, cause=event, **unnamed)))

    async with opened(face, settings) as conn:
        accounts = ledger(conn, face.module.Aggregates)
        for stream, id_, amount in STORED_BY_0_15:
            await face.do(conn.append(stream, NewEvent.json("Booked", {"amount": amount}, id=UUID(id_))))
        written = await face.do(conn.append("orders", NewEvent("Placed", id=UUID(int=1))))
        listener = face.module.Listener(conn, "orders", face.function(react), checkpoints=MemoryCheckpoints())
        await handle_until(face, listener, written)
    assert [(each.is_repeat, each.events) for each in results] == [(True, (Booked(n),)) for *_, n in STORED_BY_0_15]


# --- a second use raises


@grpc_only
@each_api
@pytest.mark.parametrize("batch", [None, 10])
@pytest.mark.parametrize("has_db", [False, True])
@in_face
async def test_equal_lines_raise_at_each_delivery_and_the_upgrade_step_charges_each_line_once(
    face, settings, tmp_path, batch, has_db
):
    step = in_step("uses a `purpose` or an `id` twice", "purpose=")

    async def charge(event, *_):
        for index, price in enumerate([30, 30, 5]):
            purpose = step(index=index) if is_fixed else {"purpose": "line"}
            await face.do(accounts.decide("a", book(price), cause=event, **purpose))
        return STOP

    api = face.module
    async with opened(face, settings) as conn:
        accounts, handlers = ledger(conn, api.Aggregates), Handlers()
        handlers.on("Placed")(face.function(charge))
        await face.do(conn.append("orders", [NewEvent("Placed"), NewEvent("Other")]))
        store = SqliteCheckpoints(tmp_path / "db") if has_db else MemoryCheckpoints()
        listener = api.Listener(conn, "orders", handlers, checkpoints=store, batch=batch)
        is_fixed = False
        for _ in range(2):
            with pytest.raises(InvalidArgument, match=f"{USED} purpose='line' for stream 'a'"):
                await face.do(listener.run())
        is_fixed = True
        await face.do(listener.run())
        assert await face.do(accounts.load("a")) == ([30, 30, 5], 2)


@grpc_only
@each_api
@pytest.mark.parametrize("causes", [(False, False), (True, True), (True, False), (False, True)])
@in_face
async def test_the_second_use_of_an_id_raises_even_through_another_object(face, settings, causes):
    async def charge(event):
        for has_cause in causes:
            accounts = ledger(conn, face.module.Aggregates)
            await face.do(accounts.decide("a", book(1), id="x", cause=event if has_cause else None))
        return STOP

    async with opened(face, settings) as conn:
        await face.do(conn.append("orders", NewEvent("Placed")))
        listener = face.module.Listener(conn, "orders", face.function(charge), checkpoints=MemoryCheckpoints())
        with pytest.raises(InvalidArgument, match=f"{USED} id='x' for stream 'a'.* its own id="):
            await face.do(listener.run())


@pytest.mark.parametrize("shares_object", [False, True])
async def test_concurrent_uses_raise(conn, shares_object):
    async def handle(event):
        async with trio.open_nursery() as nursery:
            for each in accounts, accounts if shares_object else ledger(conn):
                nursery.start_soon(partial(each.decide, "a", book(1), cause=event, purpose="fee"))

    accounts = ledger(conn)
    with pytest.raises(InvalidArgument, match=USED):
        await deliver(conn, handle)
    assert await accounts.load("a") == ([1], 0)


async def test_a_second_use_stores_nothing_even_if_the_first_command_is_gone(conn):
    async def handle(event):
        await accounts.decide("a", book(1), cause=event, purpose="fee")
        await conn.update_metadata("a", truncate_before=1)
        await accounts.decide("a", book(2), cause=event, purpose="fee")

    accounts = ledger(conn, whole_history=False)
    with pytest.raises(InvalidArgument, match=USED):
        await deliver(conn, handle)
    assert await accounts.load("a") == ([], 0)


async def test_two_functions_of_one_listener_belong_to_one_call(conn):
    async def charge(amount, event):
        await accounts.decide("a", book(amount), cause=event, purpose="fee")

    accounts, first, second = ledger(conn), Handlers(), Handlers()
    first.on("Placed")(partial(charge, 30))
    second.on("Placed")(partial(charge, 2))
    with pytest.raises(InvalidArgument, match=USED):
        await deliver(conn, Handlers.all(first, second))


@grpc_only
@each_api
@in_face
async def test_a_loop_over_recipients_raises_outside_a_listener_too(face, settings):
    def pay_to(name):
        return face.do(accounts.decide_with("firm", [(accounts, name)], pay, cause=event, purpose="salary"))

    event = cause()
    async with opened(face, settings) as conn:
        accounts = ledger(conn, face.module.Aggregates)
        assert [(await pay_to("ana"))[0].is_repeat for _ in range(2)] == [False, True]
        with pytest.raises(RuntimeError, match="purpose='salary' was already used with this cause for stream 'firm'"):
            await pay_to("ben")


def recipe(name):
    (source,) = re.findall(rf"```py\n(async def {name}\(.*?)```", read_page("workflows"), re.DOTALL)
    names = {"json": json}
    exec(source, names)  # noqa: S102 - our own manual
    return names[name]


@grpc_only
@pytest.mark.parametrize("first", ["account-ana", "account-ben"])
async def test_the_remedies_of_the_manual_pay_nobody_twice(conn, first):
    async def mistake(event):
        for name in sorted(staff, key=lambda name: name != first):
            await accounts.decide_with("account-firm", [(accounts, name)], pay, cause=event, purpose="salary")

    accounts, staff = ledger(conn), ["account-ana", "account-ben"]
    with pytest.raises(InvalidArgument, match=USED):
        await deliver(conn, mistake)
    remedy = partial(recipe("pay_remaining_salaries"), accounts, pay)
    if first != staff[0]:
        remedy = partial(recipe("pay_unpaid_salaries"), conn, accounts, pay, names=staff)
    for _ in range(2):
        await deliver(conn, remedy)
    assert [(await accounts.load(name))[0] for name in ["account-firm", *staff]] == [[-10, -10], [10], [10]]


# --- neither mistake is taken for a rejection

MISTAKES = {"missing": ([None], [""]), "twice": (["line", "line"], ["line", "line:1"])}
"""The purposes of a handler's commands, before and after the remedy."""

COMPLAINT = f"needs a purpose=|{USED}"


async def test_outside_a_listener_a_missing_purpose_is_no_value_error(conn):
    accounts = ledger(conn)
    with pytest.raises(RuntimeError, match="needs a purpose="), suppress(ValueError):
        await accounts.decide("a", book(1), cause=cause())
    await accounts.decide("a", book(1), cause=cause(), purpose="")
    assert await accounts.load("a") == ([1], 0)


@grpc_only
@each_api
@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.parametrize("caught", [ValueError, Exception])
@pytest.mark.parametrize("kind", ["skip", "dead letters", "batch", "group"])
@in_face
async def test_a_mistake_stops_a_listener_that_catches_errors_and_the_remedy_loses_nothing(
    face, settings, tmp_path, *, mistake, caught, kind
):
    async def charge(event, *_):
        called.append(event.number)
        try:
            for purpose in purposes:
                await face.do(accounts.decide("a", book(event.number), cause=event, purpose=purpose))
        except caught:
            with suppress(caught):
                await face.do(accounts.decide("rejections", book(event.number), cause=event, purpose="rejection"))
        return STOP if event.number == 2 else None

    api, called = face.module, []
    async with opened(face, settings) as conn:
        accounts, handlers = ledger(conn, api.Aggregates), api.Handlers()
        handlers.on("Placed")(face.function(charge))
        await face.do(conn.append("orders", [NewEvent("Placed") for _ in range(3)]))
        if kind == "group":
            await face.do(conn.ensure_persistent("orders", "g", PersistentSettings(start_from=START)))
            listener = api.GroupListener(conn, "orders", "g", handlers)
        else:
            options = {"skip": {"on_error": Skip()}, "dead letters": {"on_error": DeadLetter()}, "batch": {"batch": 9}}
            listener = api.Listener(
                conn, "orders", handlers, checkpoints=SqliteCheckpoints(tmp_path / "db"), **options[kind]
            )
        purposes, remedy = MISTAKES[mistake]
        with pytest.raises(InvalidArgument, match=COMPLAINT):
            await face.do(listener.run())
        assert called == [0]
        purposes = remedy
        await face.do(listener.run())
        assert sorted((await face.do(accounts.load("a")))[0]) == sorted([0, 1, 2] * len(remedy))
        assert (await face.do(accounts.load("rejections")))[0] == []


@grpc_only
def test_a_batch_of_a_framework_ends_at_a_mistake_that_was_caught(settings, tmp_path):
    def charge(event, _):
        called.append(event.number)
        with suppress(RuntimeError):
            accounts.decide("a", book(1), cause=event)

    called, handlers = [], blocking.Handlers()
    handlers.on("Placed")(charge)
    store = SqlAlchemyCheckpoints(sessionmaker(create_engine(f"sqlite:///{tmp_path / 'db'}", poolclass=NullPool)))
    with blocking.open_connection(settings) as conn:
        accounts = ledger(conn, blocking.Aggregates)
        conn.append("orders", [NewEvent("Placed") for _ in range(3)])
        with pytest.raises(InvalidArgument, match=COMPLAINT):
            blocking.Listener(conn, "orders", handlers, checkpoints=store, batch=9).run()
    assert called == [0]


async def test_a_mistake_stops_a_handler_that_passes_a_list_on_and_catches_errors(conn):
    async def handle(event):
        with suppress(ValueError):
            await handlers([event])

    handlers = Handlers()
    handlers.on("Placed")(lambda event: ledger(conn).decide("a", book(1), cause=event))
    with pytest.raises(InvalidArgument, match=COMPLAINT):
        await deliver(conn, handle)


@grpc_only
def test_a_missing_purpose_is_not_skipped_if_the_command_lacks_the_context_of_its_handler(settings):
    def charge(event):
        if event.number == 0:
            Context().run(accounts.decide, "a", book(1), cause=event)
        return STOP

    with blocking.open_connection(settings) as conn:
        accounts = ledger(conn, blocking.Aggregates)
        conn.append("orders", [NewEvent("Placed"), NewEvent("Placed")])
        with pytest.raises(InvalidArgument, match=COMPLAINT):
            blocking.Listener(conn, "orders", charge, checkpoints=MemoryCheckpoints(), on_error=Skip()).run()


# --- what is no second use


async def test_a_purpose_may_be_used_for_a_hundred_streams(conn):
    async def handle(event):
        for number in range(100):
            await accounts.decide(f"a-{number}", book(number), cause=event, purpose="fee")

    accounts = ledger(conn)
    await deliver(conn, handle)
    assert [await accounts.load(f"a-{number}") for number in range(100)] == [([n], 0) for n in range(100)]


@grpc_only
async def test_a_stream_that_is_only_checked_is_not_used(conn):
    async def handle(event):
        for name in "ab":
            others = [(accounts, "limits")]
            await accounts.decide_with(name, others, lambda *_: ([Booked(1)], []), cause=event, purpose="fee")

    accounts = ledger(conn)
    for _ in range(2):
        await deliver(conn, handle)
    assert [await accounts.load(name) for name in "ab"] == [([1], 0)] * 2


async def test_a_command_that_was_rejected_or_stored_nothing_may_be_sent_again(conn):
    async def handle(event):
        for function in reject, lambda _: [], book(1):
            with suppress(ValueError):
                results.append(await accounts.decide("a", function, cause=event, purpose="fee"))

    accounts, results = ledger(conn), []
    await deliver(conn, handle)
    assert [result.events for result in results] == [(), (Booked(1),)]


async def test_the_upgrade_step_for_a_retry_loop_applies_the_command_once(conn, caplog):
    async def handle(event):
        tries.append(await accounts.decide("a", reject if tries else book(1), cause=event, purpose=""))
        if len(tries) == 1:
            raise OSError("the mail server is down")

    accounts, tries = ledger(conn), []
    await deliver(conn, handle, **in_step("uses a `purpose` or an `id` twice", "on_error=")(Retry=Retry))
    assert [result.is_repeat for result in tries] == [False, True]
    assert not [warning for warning in warnings_in(caplog) if "purpose" in warning]


@grpc_only
@each_api
@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("stream", ["earlier", "inner"])
@in_face
async def test_a_nested_command_is_sent_again_after_a_conflict_and_still_counts_as_a_use(face, settings, depth, stream):
    async def nest(level, _):
        if level < depth:
            await face.do(accounts.decide(f"level-{level}", face.function(partial(nest, level + 1))))
            return []
        results.append(await face.do(accounts.decide("inner", book(1), id="x")))
        if len(results) == 1:
            await face.do(conn.append("level-0", NewEvent.of(Booked(7))))
        return []

    async def handle(_):
        await face.do(accounts.decide("earlier", book(1), id="x"))
        await nest(0, None)
        await face.do(accounts.decide(stream, book(2), id="x"))
        return STOP

    results = []
    async with opened(face, settings) as conn:
        accounts = ledger(conn, face.module.Aggregates)
        await face.do(conn.append("orders", NewEvent("Placed")))
        listener = face.module.Listener(conn, "orders", face.function(handle), checkpoints=MemoryCheckpoints())
        with pytest.raises(InvalidArgument, match=f"{USED} id='x' for stream '{stream}'"):
            await face.do(listener.run())
    assert [result.is_repeat for result in results] == [False, True]


async def test_a_batch_may_have_a_hundred_events_with_one_id_if_each_is_the_cause(conn):
    async def handle(events):
        for event in events:
            await accounts.decide("a", book(event.number), id="request-17", **arguments(event=event))

    accounts, arguments = ledger(conn), lambda event: {}
    written = await conn.append("orders", [NewEvent("Placed") for _ in range(100)])
    listener = Listener(conn, "orders", handle, checkpoints=MemoryCheckpoints(), batch=100)
    with pytest.raises(InvalidArgument, match="pass each event as cause="):
        await listener.run()
    arguments = in_step("uses a `purpose` or an `id` twice", "cause=")
    async with run_listeners(listener):
        await listener.reached(written)
    assert await accounts.load("a") == ([0], 0)


@grpc_only
async def test_a_batch_may_have_an_event_and_a_link_to_it(conn):
    async def handle(events):
        results.extend([await accounts.decide("a", book(1), cause=event, purpose="fee") for event in events])
        return STOP

    accounts, results = ledger(conn), []
    await conn.append("order-1", NewEvent("Placed"))
    await conn.append("order-links", NewEvent.link(await conn.read_event("order-1", 0)))
    options = {"filter": Filter.by_stream("order-"), "resolve_links": True, "batch": 10}
    await Listener(conn, ALL, handle, checkpoints=MemoryCheckpoints(), **options).run()
    assert [result.is_repeat for result in results] == [False, True]


async def test_a_task_that_outlives_its_handler_is_outside_the_call(conn):
    async def later(event):
        await trio.sleep(1)
        for _ in range(2):
            await accounts.decide("a", book(2), cause=event, purpose="fee")

    async def handle(event):
        await accounts.decide("a", book(1), cause=event, purpose="fee")
        nursery.start_soon(later, event)

    accounts = ledger(conn)
    async with trio.open_nursery() as nursery:
        await deliver(conn, handle)
    assert await accounts.load("a") == ([1], 0)
