"""The log names the function of `Handlers.all` that has failed, and the user's exception stays as it was."""

import pytest
import trio

from tests.support.listening import listen, run_for
from trio_extreme import Handlers, NewEvent, Skip


def model_of(function, *types):
    handlers = Handlers()
    handlers.on(*types)(function)
    return handlers


async def slow(event):
    await trio.sleep(0.01)
    raise KeyError


async def quick(event):
    raise KeyError


async def test_the_exception_gets_no_attribute(conn):
    await conn.append("people", NewEvent("Born"))
    with pytest.raises(KeyError) as raised:
        await run_for(listen(conn, Handlers.all(model_of(quick, "Born"))))
    assert vars(raised.value) == {}


async def test_concurrent_failures_name_their_own_functions_also_in_a_nested_combination(conn, caplog):
    await conn.append("people", [NewEvent("Born"), NewEvent("Moved")])
    inner = Handlers.all(model_of(slow, "Born"), model_of(quick, "Moved"))
    handlers = Handlers.all(model_of(inner, "Born", "Moved"))
    await run_for(listen(conn, handlers, on_error=Skip(), concurrency=2, key=lambda event: event.type))
    moved, born = [message for message in caplog.messages if "skipped" in message]
    assert f"The handler is {__name__}.quick." in moved
    assert f"The handler is {__name__}.slow." in born
