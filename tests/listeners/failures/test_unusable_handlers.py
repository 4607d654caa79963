"""A handler that would fail for every event ends its listener, so that `on_error` does not skip them all."""

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen, run_for, running
from tests.support.server import unique
from trio_extreme import ANY, FanoutListener, Handlers, InvalidArgument, NewEvent, Park, Retry, Skip


@pytest.fixture(params=["4.1.1", "26.1"])
def version(request):
    return request.param


async def needs_db(event, db):
    pass


def plain(event):
    return event.number


def inside_handlers(function):
    handlers = Handlers()
    handlers.otherwise(function)
    return handlers


async def test_a_wrong_signature_inside_handlers_is_refused(conn):
    by_type = Handlers()
    by_type.on("Placed")(needs_db)
    for handlers in (by_type, inside_handlers(needs_db), inside_handlers(by_type)):
        with pytest.raises(InvalidArgument, match=r"handle must take \(event\) .*needs_db"):
            listen(conn, handlers, on_error=Skip())


@pytest.mark.server
async def test_a_subclass_of_handlers_may_pass_more_arguments(conn, seen):
    class WithContext(Handlers):
        def __call__(self, event):
            return super().__call__(event, "context")

    handlers = WithContext()
    handlers.on("Placed")(lambda event, context: seen(event))
    await conn.append(unique("people"), NewEvent("Placed"))
    await run_for(listen(conn, handlers))
    assert seen.checkpoints == [0]


@pytest.mark.server
async def test_an_async_callable_may_have_an_attribute_func(conn):
    class Adapter:
        def __init__(self, func):
            self.func = func

        async def __call__(self, event):
            self.func(event)

    seen = []

    def note(event):
        seen.append(event.number)

    await conn.append(unique("people"), new_events(1))
    await run_for(listen(conn, Adapter(note)))
    assert seen == [0]


@pytest.mark.parametrize("argument", ["handle", "gap"])
async def test_a_plain_function_ends_a_fanout_listener(node, conn, seen, argument):
    options = {"handle": plain} if argument == "handle" else {"handle": seen, "gap": lambda: None}

    async def listen_and_disturb():
        async with running(FanoutListener(conn, "people", **options)):
            await conn.append("people", new_events(1))
            await trio.sleep(1)
            # The server does not push these events, and they are hidden before the listener can read them.
            await conn.delete_stream("people", expected=ANY)
            node.faults.delay_recreation(skipped=range(2))
            await conn.append("people", new_events(3))
            await conn.update_metadata("people", max_count=1)
            await trio.sleep(20)

    with pytest.RaisesGroup(pytest.RaisesExc(InvalidArgument, match=f"{argument} must be a coroutine function")):
        await listen_and_disturb()


@pytest.mark.parametrize("on_error", [None, Skip(), Retry(then=Park("parked"))])
@pytest.mark.parametrize("handler", [plain, inside_handlers(plain)])
@pytest.mark.server
async def test_a_plain_function_ends_a_listener_whatever_on_error_says(conn, handler, on_error):
    await conn.append(unique("people"), new_events(2))
    listener = listen(conn, handler, on_error=on_error)
    with pytest.raises(InvalidArgument, match=r"<function plain .* returned int: write async def"):
        await run_for(listener)
    assert listener.status.place is None


@pytest.mark.server
async def test_a_wrong_signature_that_is_registered_late_ends_the_listener(conn):
    handlers = Handlers()
    listener = listen(conn, handlers, on_error=Skip())
    handlers.otherwise(needs_db)
    await conn.append(unique("people"), new_events(2))
    with pytest.raises(InvalidArgument, match=r"handle must take \(event\)"):
        await run_for(listener)
    assert listener.status.place is None
