"""The life of a connection and its thread: with a block, without one, and at the end."""

import asyncio
import gc
import threading

import pytest
import trio

import trio_extreme
from tests.support.accounts import TYPES, Account, deposit, evolve
from tests.support.bridge_apis import AIO, BLOCKING, in_face, opened, running, start, trio_threads, until, write
from tests.support.helpers import assert_nothing_left, new_events
from trio_extreme import (
    STOP,
    ConnectFailed,
    ConnectionClosed,
    InvalidArgument,
    ListenerState,
    MemoryCheckpoints,
    SqliteCheckpoints,
    aio,
    blocking,
)

pytestmark = pytest.mark.slow

ON_A_CONNECTION = {
    "Aggregates": lambda kind, conn: kind(conn, TYPES, initial=Account, evolve=evolve),
    "Listener": lambda kind, conn: kind(conn, "people", print, checkpoints=MemoryCheckpoints()),
    "GroupListener": lambda kind, conn: kind(conn, "people", "group", print),
    "FanoutListener": lambda kind, conn: kind(conn, "people", print),
}


async def ignore(event):
    pass


@in_face
async def test_one_thread_lasts_as_long_as_the_block(face, settings):
    async with opened(face, settings) as conn:
        assert conn.is_connected
        await face.do(conn.append("people", new_events(3)))
        assert [event.number async for event in face.each(conn.read_stream("people"))] == [0, 1, 2]
        assert len(trio_threads()) == 1
    assert (trio_threads(), conn.is_connected) == ([], False)
    with pytest.raises(ConnectionClosed):
        await face.do(conn.ping())
    assert trio_threads() == []


@in_face
async def test_a_block_that_cannot_be_entered_leaves_no_thread(face, server):
    server.call(lambda node: node.faults.refuse())
    with pytest.raises(ConnectFailed):
        async with opened(face, server.settings.replace(first_attempts=1)):
            pass
    assert trio_threads() == []


@in_face
async def test_the_error_of_a_block_is_raised_as_it_is(face, settings):
    error = KeyError("mine")
    with pytest.raises(KeyError) as raised:
        async with opened(face, settings):
            raise error
    assert (raised.value, trio_threads()) == (error, [])


@in_face
async def test_without_a_block_the_first_call_opens(face, settings):
    conn, admin = face.module.open_connection(settings), face.module.open_admin(settings)
    made = {name: make(getattr(face.module, name), conn) for name, make in ON_A_CONNECTION.items()}
    assert (trio_threads(), conn.is_connected) == ([], False)
    await face.do(made["Aggregates"].decide("a", deposit(5)))
    assert (await face.do(admin.user("ops"))).login == "ops"
    assert (len(trio_threads()), conn.is_connected) == (2, True)
    for each in (conn, admin, conn):
        await face.do(each.close())
    assert trio_threads() == []
    with pytest.raises(ConnectionClosed):
        await face.do(admin.users())


@in_face
async def test_what_was_closed_before_its_first_call_never_opens(face, settings):
    conn = face.module.open_connection(settings, connect=pytest.fail)
    await face.do(conn.close())
    with pytest.raises(ConnectionClosed):
        await face.do(conn.ping())


@in_face
async def test_the_next_call_tries_a_failed_opening_again(face, server):
    conn = face.module.open_connection(server.settings.replace(first_attempts=1))
    accounts = face.module.Aggregates(conn, TYPES, initial=Account, evolve=evolve)
    server.call(lambda node: node.faults.refuse())
    for _ in range(2):
        with pytest.raises(ConnectFailed):
            await face.do(accounts.load("a"))
        assert trio_threads() == []
    server.call(lambda node: node.faults.accept())
    assert (await face.do(accounts.decide("a", deposit(5)))).state.balance == 5
    await face.do(conn.close())


@in_face
async def test_first_calls_at_the_same_time_share_one_connection(face, settings):
    conn = face.module.open_connection(settings)

    async def append():
        return (await face.do(conn.append("people", new_events(1)))).last

    calls = [face.start(append()) for _ in range(8)]
    assert sorted([await face.join(call) for call in calls]) == list(range(8))
    assert len(trio_threads()) == 1
    assert_nothing_left(conn)
    await face.do(conn.close())


def test_it_can_be_entered_again_with_its_aggregates_and_listeners(face, settings, tmp_path):
    """Under asyncio, each block has another loop, as in the tests of a web service."""
    conn, admin, seen = face.module.open_connection(settings), face.module.open_admin(settings), []

    async def handle(event, db):
        seen.append(event.number)

    async def serve(balance):
        async with face.block(conn), face.block(admin), running(face, listener):
            decision = await face.do(accounts.decide("a", deposit(1)))
            await face.do(listener.reached(decision))
            assert (decision.state.balance, (await face.do(admin.user("ops"))).login) == (balance, "ops")
        with pytest.raises(ConnectionClosed):
            await face.do(accounts.load("a"))

    accounts = face.module.Aggregates(conn, TYPES, initial=Account, evolve=evolve, cache_size=10)
    listener = face.module.Listener(conn, "a", face.function(handle), checkpoints=SqliteCheckpoints(tmp_path / "db"))
    for balance in (1, 2):
        face.run(serve(balance))
        assert trio_threads() == []
    assert seen == [0, 1]


@in_face
async def test_a_subscription_of_an_earlier_block_stays_closed(face, settings):
    conn = face.module.open_connection(settings)
    async with face.block(conn):
        events = await face.enter(conn.subscribe("people"))
    async with face.block(conn):
        with pytest.raises(ConnectionClosed):
            await face.next(events)


@pytest.mark.parametrize("first_call", ["append", "decide", "run", "user"])
@in_face
async def test_what_is_dropped_is_closed_with_a_warning(face, settings, first_call):
    async def stop(event):
        return STOP

    async def use():
        conn = face.module.open_connection(settings)
        if first_call == "append":
            await face.do(conn.append("people", new_events(1)))
        elif first_call == "decide":
            await face.do(ON_A_CONNECTION["Aggregates"](face.module.Aggregates, conn).decide("a", deposit(1)))
        elif first_call == "run":
            await face.do(face.module.Listener(conn, "people", face.function(stop), checkpoints=store).run())
        else:
            await face.do(face.module.open_admin(settings).user("ops"))

    write(settings, 1)
    store = MemoryCheckpoints()
    with pytest.warns(ResourceWarning, match=f"unclosed .* {settings.address}: call close") as warned:  # noqa: PT031
        await use()
        await until(face, lambda: gc.collect() is None or not trio_threads())
    assert len(warned) == 1


@in_face
async def test_a_reader_keeps_its_connection_open(face, settings):
    write(settings, 4)
    reader = face.module.open_connection(settings).read_stream("people", page_size=1)
    pages = reader.pages()
    del reader
    for number in range(4):
        assert (await face.next(pages))[0].number == number
        gc.collect()
    with pytest.warns(ResourceWarning):  # noqa: PT031
        del pages
        await until(face, lambda: gc.collect() is None or not trio_threads())


def test_one_connection_serves_one_loop_after_another(settings):
    conn = aio.open_connection(settings)
    assert [asyncio.run(conn.append("people", new_events(1))).last for _ in range(3)] == [0, 1, 2]
    asyncio.run(conn.close())


@in_face
async def test_the_end_of_the_block_ends_calls_that_would_stay(face, settings):
    store, handle = MemoryCheckpoints(), face.function(ignore)

    async def take(events):
        return [event async for event in face.each(events)]

    async with opened(face, settings) as conn:
        listeners = [
            face.module.Listener(conn, "people", handle, checkpoints=store, **options)
            for options in ({"paused": True}, {"standby": True}, {"name": "live"})
        ]
        calls = [await start(face, listener) for listener in listeners]
        events = await face.enter(conn.subscribe("people"))
        calls.append(face.start(take(events)))
    assert {listener.status.state for listener in listeners} == {ListenerState.STOPPED}
    for call in calls:
        with pytest.raises(ConnectionClosed):
            await face.join(call)


@in_face
async def test_a_handler_can_close_the_connection(face, settings):
    write(settings, 1)
    conn = face.module.open_connection(settings)

    async def handle(event):
        await face.do(conn.close())

    listener = face.module.Listener(conn, "people", face.function(handle), checkpoints=MemoryCheckpoints())
    with pytest.raises(ConnectionClosed):
        await face.join(await start(face, listener))


@in_face
async def test_a_handler_waits_until_a_connection_of_its_own_is_closed(face, settings):
    async def handle(event):
        async with opened(face, settings):
            counts.append(len(trio_threads()))
        counts.append(len(trio_threads()))
        return STOP

    counts = []
    write(settings, 1)
    async with opened(face, settings) as conn:
        listener = face.module.Listener(conn, "people", face.function(handle), checkpoints=MemoryCheckpoints())
        await face.do(listener.run())
    assert counts == [2, 1]


@in_face
async def test_a_time_limit_ends_an_opening(face, server):
    server.call(lambda node: node.faults.pause())
    with pytest.raises(TimeoutError):
        async with face.fail_after(0.02), opened(face, server.settings):
            pass
    assert trio_threads() == []


@in_face
async def test_close_ends_an_opening(face, settings):
    connecting = []

    async def connect(host, port):
        connecting.append(port)
        await trio.sleep_forever()

    async def ping():
        await face.do(conn.ping())

    conn = face.module.open_connection(settings.replace(opening_timeout=600.0), connect=connect)
    pinging = face.start(ping())
    await until(face, lambda: connecting)
    await face.do(conn.close())
    with pytest.raises(ConnectionClosed):
        await face.join(pinging)
    assert len(connecting) == 1


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@in_face
async def test_a_call_that_is_cancelled_before_its_turn_sends_nothing(settings):
    released = threading.Event()
    async with aio.open_connection(settings) as conn:
        conn._bound[0].thread.post(released.wait)
        appending = asyncio.create_task(conn.append("people", new_events(1)))
        await asyncio.sleep(0)
        appending.cancel()
        await asyncio.sleep(0)
        released.set()
        await asyncio.wait([appending])
        assert await conn.last_number("people") is None


@in_face
async def test_a_time_limit_withdraws_a_request(face, server):
    async with opened(face, server.settings) as conn:
        server.call(lambda node: node.faults.pause())
        with pytest.raises(TimeoutError):
            async with face.fail_after(0.02):
                await face.do(conn.last_number("people"))
        assert_nothing_left(conn)
        server.call(lambda node: node.faults.resume())
        assert await face.do(conn.last_number("people")) is None


@pytest.mark.parametrize("name", ON_A_CONNECTION)
def test_a_connection_is_refused_by_the_classes_of_others(name):
    make, url = ON_A_CONNECTION[name], "tcp://127.0.0.1"
    for module, other in [(aio, blocking), (blocking, aio)]:
        conn = module.open_connection(url)
        with pytest.raises(InvalidArgument, match=f"use {module.__name__}.{name}"):
            make(getattr(trio_extreme, name), conn)
        with pytest.raises(InvalidArgument, match=f"must come from {other.__name__}.open_connection"):
            make(getattr(other, name), conn)


async def test_a_connection_on_trio_is_refused_by_the_faces(conn):
    for module in (aio, blocking):
        for name, make in ON_A_CONNECTION.items():
            with pytest.raises(InvalidArgument, match=f"must come from {module.__name__}.open_connection"):
                make(getattr(module, name), conn)


@pytest.mark.parametrize("method", ["ping", "close"])
def test_aio_on_trio_names_the_remedy(method):
    with pytest.raises(RuntimeError, match="needs asyncio: use trio_extreme itself"):
        trio.run(getattr(aio.open_connection("tcp://127.0.0.1"), method))


def test_wrong_settings_are_refused_at_once(face):
    for function in (face.module.open_connection, face.module.open_admin):
        with pytest.raises(InvalidArgument):
            function(1113)


@in_face
async def test_a_generator_that_is_collected_in_the_trio_thread_leaves_its_block(face, settings):
    """Any allocation can start the collector. Here `initial` does what the generator would do."""
    write(settings, 1)
    async with opened(face, settings) as conn:
        events = await face.enter(conn.subscribe("people"))

        def leave():
            error = GeneratorExit, GeneratorExit(), None
            BLOCKING.run(events.__aexit__(*error)) if face is AIO else events.__exit__(*error)
            return Account()

        await face.do(face.module.Aggregates(conn, TYPES, initial=leave, evolve=evolve).load("a"))
        await until(face, lambda: not conn.statistics().subscriptions)
        await face.do(conn.ping())
