"""Blocking code must not count an event as handled if calling its handler has only created a generator."""

from functools import partial, wraps

import pytest

from tests.support.bridge_apis import PATIENCE, handled_by, write
from trio_extreme import InvalidArgument, MemoryCheckpoints, Skip, blocking

pytestmark = pytest.mark.versions("26.1")


def decorated(function, convert=lambda result: result):
    return wraps(function)(lambda *args: convert(function(*args)))


def generator(event):
    yield event


async def async_generator(event):  # noqa: ASYNC900 - it never runs
    yield event


class Callable:
    def __call__(self, event):
        yield event


def in_handlers(function):
    handlers = blocking.Handlers()
    handlers.otherwise(function)
    return handlers


def exhausted(steps):
    list(steps)
    return steps


def listen(settings, handle, store):
    write(settings, 1)
    with blocking.open_connection(settings) as conn, blocking.fail_after(PATIENCE):
        listener = blocking.Listener(conn, "people", handle, checkpoints=store, on_error=Skip())
        with blocking.run_listeners(listener):
            listener.reached(0)


@pytest.mark.parametrize(
    "handle",
    [
        decorated(generator),
        decorated(async_generator),
        decorated(partial(decorated(generator))),
        Callable(),
        lambda event: generator(event),  # noqa: PLW0108 - the lambda hides it
        lambda event: async_generator(event),  # noqa: PLW0108 - likewise
        in_handlers(decorated(generator)),
    ],
)
def test_a_hidden_generator_function_stops_the_listener(settings, handle):
    store = MemoryCheckpoints()
    with pytest.raises(InvalidArgument, match="is a generator function"):
        listen(settings, handle, store)
    assert store._texts == {}
    listen(settings, lambda event: list(generator(event)), store)
    assert handled_by(store._texts["people"]) >= 1


@pytest.mark.parametrize(
    "handle",
    [decorated(generator, list), decorated(generator, exhausted), lambda event: (each for each in event.type)],
    ids=["a_decorator_runs_it", "a_decorator_runs_and_returns_it", "an_unused_result"],
)
def test_a_handler_that_has_run_may_involve_a_generator(settings, handle):
    store = MemoryCheckpoints()
    listen(settings, handle, store)
    assert handled_by(store._texts["people"]) == 1
