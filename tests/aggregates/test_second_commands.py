"""A second command with the same cause and purpose raises, and a command that is sent again does not."""

import json
import re
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace
from uuid import uuid4

import pytest
import trio

from tests.aggregates.accounts import cause, warnings_in
from tests.bridge.conftest import server, settings
from tests.bridge.using import in_face, opened
from tests.documents.pages import read_page
from tests.support.apis import each_api
from trio_extreme import (
    STOP,
    Aggregates,
    EventTypes,
    Handlers,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    Retry,
    SqliteCheckpoints,
    run_listeners,
)

__all__ = ["server", "settings"]

DROPPED = "has already caused another command"
grpc_only = pytest.mark.parametrize("version", ["26.1"])


@dataclass
class Booked:
    amount: int
    note: str = ""
    at: datetime | None = None


def ledger(conn, kind=Aggregates, **options):
    return kind(conn, EventTypes(Booked), initial=list, evolve=lambda seen, event: [*seen, event.amount], **options)


def book(amount):
    return lambda _: [Booked(amount)]


def pay(*_):
    return [Booked(-10)], [Booked(10)]


async def deliver(conn, handle, **options):
    """Give a handler the only event of the stream "orders"."""

    async def once(event):
        await handle(event)
        return STOP

    if await conn.last_number("orders") != 0:
        await conn.append("orders", NewEvent("Placed"))
    await Listener(conn, "orders", once, checkpoints=MemoryCheckpoints(), **options).run()


@grpc_only
@each_api
@pytest.mark.parametrize("batch", [None, 10])
@pytest.mark.parametrize("has_db", [False, True])
@in_face
async def test_a_loop_in_a_handler_raises_at_each_delivery_and_the_remedy_charges_each_line_once(
    face, settings, tmp_path, batch, has_db
):
    async def charge(event, *_):
        for index, price in enumerate([30, 12, 5]):
            purpose = f"line {index}" if index and is_fixed else None
            await face.do(accounts.decide("a", book(price), cause=event, purpose=purpose))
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
            with pytest.raises(InvalidArgument, match=DROPPED):
                await face.do(listener.run())
        is_fixed = True
        await face.do(listener.run())
        assert await face.do(accounts.load("a")) == ([30, 12, 5], 2)


@grpc_only
@each_api
@in_face
async def test_a_second_command_outside_a_listener_raises(face, settings):
    event = cause()
    async with opened(face, settings) as conn:
        accounts = ledger(conn, face.module.Aggregates)
        await face.do(accounts.decide("a", lambda _: [Booked(30)], cause=event))
        with pytest.raises(InvalidArgument, match=DROPPED):
            await face.do(accounts.decide("a", lambda _: [Booked(2)], cause=event))
        await face.do(accounts.decide_with("firm", [(accounts, "ana")], pay, cause=event, purpose="salary"))
        with pytest.raises(InvalidArgument, match="whose events are in stream 'firm', so the command for"):
            await face.do(accounts.decide_with("firm", [(accounts, "ben")], pay, cause=event, purpose="salary"))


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
    with pytest.raises(InvalidArgument, match=DROPPED):
        await deliver(conn, mistake)
    remedy = partial(recipe("pay_remaining_salaries"), accounts, pay)
    if first != staff[0]:
        remedy = partial(recipe("pay_unpaid_salaries"), conn, accounts, pay, names=staff)
    for _ in range(2):
        await deliver(conn, remedy)
    assert [(await accounts.load(name))[0] for name in ["account-firm", *staff]] == [[-10, -10], [10], [10]]


def now():
    return datetime.now(UTC)


def reject(_):
    raise ValueError("no")


def in_days(days, _):
    return [Booked(1, at=now() + timedelta(days))]


def changing_line():
    line = SimpleNamespace()
    for line.price in 1, 2:
        yield lambda _: [Booked(line.price, str(uuid4()))]


def changing_variable():
    for price in 1, 2:
        yield lambda _: [Booked(price, at=now())]  # noqa: B023 - it is called before the next step


@pytest.mark.parametrize(
    "functions",
    [changing_line, changing_variable, lambda: [partial(in_days, 1), partial(in_days, 2)], lambda: [book(1), reject]],
)
@pytest.mark.parametrize("arguments", [{}, {"purpose": "fee"}, {"id": "x"}])
async def test_commands_that_differ_by_more_than_a_clock_raise(conn, functions, arguments):
    async def handle(event):
        for function in functions():
            await accounts.decide("a", function, cause=event, **arguments)

    accounts = ledger(conn)
    with pytest.raises(InvalidArgument, match=DROPPED):
        await deliver(conn, handle)


@pytest.mark.parametrize(
    "make",
    [
        lambda: lambda seen: [Booked(len(seen))],
        lambda: lambda _: [Booked(1, at=now())],
        lambda: lambda _: [Booked(1, f"{uuid4()} {time.time()}", now() + timedelta(days=1))],
        lambda: partial(lambda at, _: [Booked(1, at=at)], now()),
    ],
)
async def test_a_retry_loop_in_a_handler_is_a_duplicate(conn, options, make):
    async def handle(event):
        results.extend([await accounts.decide("a", make(), cause=event) for _ in range(3)])

    accounts, results = ledger(conn, **options), []
    await accounts.decide("a", book(7))
    for _ in range(2):
        await deliver(conn, handle)
    assert [result.is_repeat for result in results] == [False] + [True] * 5
    assert await accounts.load("a") == ([7, 1], 1)


async def test_a_retry_by_the_listener_may_send_something_else(conn):
    async def handle(event):
        tries.append(await accounts.decide("a", reject if tries else book(1), cause=event))
        if len(tries) == 1:
            raise OSError("the mail server is down")

    accounts, tries = ledger(conn), []
    await deliver(conn, handle, on_error=Retry(1))
    assert [result.is_repeat for result in tries] == [False, True]


async def test_two_equal_commands_are_logged_even_with_a_purpose(conn, caplog):
    async def handle(event):
        for _ in range(3):
            await accounts.decide("a", book(1), cause=event, purpose="fee")

    accounts = ledger(conn)
    await deliver(conn, handle)
    (warning,) = warnings_in(caplog)
    assert "give only that one a new purpose=" in warning


async def test_another_listener_raises_unless_it_has_the_same_function(conn):
    async def charge(event):
        note = str(uuid4())
        await accounts.decide("a", lambda _: [Booked(30, note)], cause=event)

    accounts = ledger(conn)
    await deliver(conn, charge, name="billing")
    await deliver(conn, charge, name="billing-v2")
    with pytest.raises(InvalidArgument, match=DROPPED):
        await deliver(conn, lambda event: accounts.decide("a", book(2), cause=event), name="fees")
    assert await accounts.load("a") == ([30], 0)


async def test_two_functions_of_one_listener_belong_to_one_call(conn):
    async def charge(amount, event):
        await accounts.decide("a", book(amount), cause=event)

    accounts, first, second = ledger(conn), Handlers(), Handlers()
    first.on("Placed")(partial(charge, 30))
    second.on("Placed")(partial(charge, 2))
    with pytest.raises(InvalidArgument, match=DROPPED):
        await deliver(conn, Handlers.all(first, second))


async def test_a_batch_may_have_a_hundred_events_with_one_id(conn):
    async def handle(events):
        for event in events:
            await accounts.decide("a", book(event.number), cause=event, id="request-17")

    accounts = ledger(conn)
    written = await conn.append("orders", [NewEvent("Placed") for _ in range(100)])
    listener = Listener(conn, "orders", handle, checkpoints=MemoryCheckpoints(), batch=100)
    async with run_listeners(listener):
        await listener.reached(written)
    assert await accounts.load("a") == ([0], 0)


async def test_a_task_that_outlives_its_handler_is_outside_the_call(conn):
    async def later(event):
        await trio.sleep(1)
        await accounts.decide("a", book(2), cause=event)

    async def handle(event):
        await accounts.decide("a", book(1), cause=event)
        nursery.start_soon(later, event)

    accounts = ledger(conn)
    async with trio.open_nursery() as nursery:
        await deliver(conn, handle)
    assert await accounts.load("a") == ([1], 0)
