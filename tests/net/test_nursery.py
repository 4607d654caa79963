"""A nursery that raises a lone error bare, and hides none."""

import pytest
import trio

from trio_extreme import ConnectFailed, ConnectionClosed
from trio_extreme.net.nursery import _raise_single, open_plain_nursery


async def fail(error):
    """Raise before the first checkpoint, where it could be cancelled."""
    raise error


async def run_together(*errors, body=None):
    """A nursery with a task that raises each error, one that waits, and a body."""
    async with open_plain_nursery() as nursery:
        for error in errors:
            nursery.start_soon(fail, error)
        nursery.start_soon(trio.sleep_forever)
        if body is not None:
            raise body
        await trio.sleep_forever()


async def test_error_of_the_body_is_unwrapped():
    error = KeyError("mine")
    with pytest.raises(KeyError) as info:
        await run_together(body=error)
    assert info.value is error
    # Else its traceback would print the group that was unwrapped.
    assert error.__context__ is None
    assert error.__cause__ is None


async def test_context_of_an_error_is_kept():
    async def fail_after_another():
        try:
            await fail(KeyError("first"))
        except KeyError:
            await fail(ValueError("second"))

    with pytest.raises(ValueError, match="second") as info:
        async with open_plain_nursery() as nursery:
            nursery.start_soon(fail_after_another)
    assert isinstance(info.value.__context__, KeyError)


async def test_error_passes_nested_nurseries_unwrapped():
    with pytest.raises(KeyError):
        async with open_plain_nursery():
            await run_together(KeyError())


async def test_a_group_of_the_users_own_survives():
    error = KeyError()
    with pytest.raises(ExceptionGroup, match="mine") as info:
        await run_together(body=ExceptionGroup("mine", [error]))
    assert info.value.exceptions == (error,)


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt("stop"), SystemExit(3)])
async def test_an_interrupt_wins(interrupt):
    with pytest.raises(type(interrupt)) as info:
        await run_together(KeyError(), interrupt)
    assert info.value.args == interrupt.args
    assert isinstance(info.value.__cause__, BaseExceptionGroup)


class Shutdown(SystemExit):
    def __init__(self, *, reason):
        super().__init__(3)
        self.reason = reason


@pytest.mark.parametrize("link", [None, "__cause__", "__context__"])
@pytest.mark.parametrize("others", [(), (KeyError("private"),)])
async def test_an_interrupt_arrives_as_the_same_object_and_hides_no_error(link, others):
    raised = Shutdown(reason="maintenance")
    own = OSError()
    if link:
        setattr(raised, link, own)
    with pytest.raises(Shutdown) as info:
        async with open_plain_nursery():
            await run_together(*others, body=raised)
    assert info.value is raised
    assert raised.__context__ is (own if link == "__context__" else None)
    if others and not link:
        assert raised.__cause__.exceptions == others
    else:
        assert raised.__cause__ is (own if link == "__cause__" else None)
    assert getattr(raised, "__notes__", []) == (["another task has failed with KeyError"] if others and link else [])


async def test_error_wins_over_a_cancellation():
    with trio.CancelScope() as scope:
        scope.cancel()
        with pytest.raises(KeyError):
            await run_together(body=KeyError())
    assert not scope.cancelled_caught


async def test_error_wins_over_a_group_of_cancellations():
    """There are two of them, so that trio makes a group of their cancellations."""

    async def fail_when_cancelled():
        try:
            await trio.sleep_forever()
        finally:
            raise KeyError

    async def have_tasks():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            nursery.start_soon(trio.sleep_forever)

    async def run_both():
        with trio.move_on_after(0.01):
            async with open_plain_nursery() as nursery:
                nursery.start_soon(fail_when_cancelled)
                nursery.start_soon(have_tasks)

    with pytest.raises(KeyError):
        await run_both()


async def test_cancelled_alone_is_raised_as_it_is():
    with trio.CancelScope() as scope:
        scope.cancel()
        with pytest.raises(trio.Cancelled) as seen:
            await trio.lowlevel.checkpoint()
        with pytest.raises(trio.Cancelled) as info:
            _raise_single(BaseExceptionGroup("of a nursery", [seen.value]))
        assert info.value is seen.value


@pytest.mark.parametrize("kind", [ConnectionClosed, ConnectFailed])
async def test_the_end_of_a_connection_is_one_error_in_any_number_of_tasks(kind):
    with pytest.raises(kind):
        await run_together(kind("ended"), kind("ended"), body=kind("ended"))
    with pytest.RaisesGroup(kind, kind):
        await run_together(kind("the source"), kind("the target"))
    with pytest.RaisesGroup(kind, ValueError):
        await run_together(kind("ended"), ValueError("ended"))
