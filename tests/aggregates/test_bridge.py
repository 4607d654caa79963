"""Functions that load and send commands, through `aio` and `blocking`."""

import asyncio
from contextvars import ContextVar, copy_context

import pytest

from tests.bridge.conftest import face, server, settings
from tests.support.accounts import TYPES, Account, Deposited, deposit, evolve
from tests.support.bridge_apis import AIO, PATIENCE, in_face, in_thread, opened, until
from trio_extreme import InvalidArgument
from trio_extreme.telemetry import instrument

__all__ = ["face", "server", "settings"]

pytestmark = pytest.mark.parametrize("version", ["26.1"])


def accounts_of(face, conn):
    return face.module.Aggregates(conn, TYPES, initial=Account, evolve=evolve)


async def pay_each_other(face, kinds, nested):
    """Call `nested(target)` in commands for "a" and "b" while both have their turns. Return the errors."""
    deciding, errors = set(), []

    async def send(source, target):
        async def function(_):
            deciding.add(source)
            await until(face, lambda: len(deciding) == 2)
            await nested(target)
            return [Deposited(1)]

        try:
            async with face.fail_after(PATIENCE):
                await face.do(kinds[source].decide(source, face.function(function)))
        except RuntimeError as error:
            errors.append(str(error))

    for running in [face.start(send("a", "b")), face.start(send("b", "a"))]:
        await face.join(running)
    return errors


@pytest.mark.parametrize("is_in_child", [False, True], ids=["directly", "in a child"])
@in_face
async def test_two_commands_that_load_each_other_both_end(face, settings, is_in_child):
    async def load(target):
        if not is_in_child:
            await face.do(accounts.load(target))
        elif face is AIO:
            await asyncio.gather(accounts.load("a"), accounts.load("b"))
        else:
            in_thread(copy_context().run, accounts.load, target).result(PATIENCE)

    async with opened(face, settings) as conn:
        accounts = accounts_of(face, conn)
        assert await pay_each_other(face, {"a": accounts, "b": accounts}, load) == []
        assert [await face.do(accounts.load(stream)) for stream in "ab"] == [(Account([1]), 0)] * 2


@pytest.mark.parametrize("connections", [1, 2])
@in_face
async def test_a_command_that_closes_a_cycle_across_two_aggregates_raises(face, settings, connections):
    async def pay(target):
        await face.do(kinds[target].decide(target, deposit(5)))

    async with opened(face, settings) as first, opened(face, settings) as second:
        kinds = {"a": accounts_of(face, first), "b": accounts_of(face, second if connections == 2 else first)}
        errors = await pay_each_other(face, kinds, pay)
    # Each connection has its own thread, and two threads can see the cycle at the same moment.
    assert 1 <= len(errors) <= connections
    assert all("cannot wait for itself" in error for error in errors)


@in_face
async def test_a_command_from_another_task_of_the_function_waits_its_turn(face, settings):
    started = []

    async def send_second():
        await face.do(accounts.decide("a", deposit(2)))

    async def function(_):
        started.append(face.start(send_second()))
        await face.sleep(0.02)
        return [Deposited(1)]

    async with opened(face, settings) as conn, face.fail_after(PATIENCE):
        accounts = accounts_of(face, conn)
        await face.do(accounts.decide("a", face.function(function)))
        await face.join(started[0])
        assert await face.do(accounts.load("a")) == (Account([1, 2]), 1)


@in_face
async def test_a_command_for_two_streams_and_the_function_for_metadata_run_where_the_caller_is(face, settings):
    user, places = ContextVar("user"), []

    def metadata():
        places.append(face.place())
        return {"user": user.get()}

    def function(a, b):
        places.append(face.place())
        return [Deposited(1)], [Deposited(2)]

    async with opened(face, settings) as plain, opened(face, settings) as another, face.fail_after(PATIENCE):
        conn = instrument(plain)
        accounts = face.module.Aggregates(conn, TYPES, initial=Account, evolve=evolve, metadata=metadata)
        user.set("ana")
        results = await face.do(accounts.decide_with("a", [(accounts_of(face, plain), "b")], function))
        assert ([each.state for each in results], places) == ([Account([1]), Account([2])], [face.place()] * 2)
        assert b'"ana"' in (await face.do(conn.read_event("a", 0))).metadata
        with pytest.raises(InvalidArgument, match="has another connection"):
            await face.do(accounts.decide_with("a", [(accounts_of(face, another), "b")], function))
