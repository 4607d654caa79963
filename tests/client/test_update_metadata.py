"""`update_metadata` with concurrent writers: requests, retries and the deadline."""

from itertools import count

import pytest
import trio

from tests.support.answers import ReadOne, Written, not_written, page, written
from tests.support.helpers import assert_nothing_left
from tests.support.lost import AT_ONCE, open_over
from tests.support.peer import ANONYMOUS, Call, Peer, open_to
from trio_extreme import (
    NO_STREAM,
    Credentials,
    OperationTimedOut,
    OutcomeUnknown,
    ReadOnly,
    WrongExpectedVersion,
)
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

READ, WRITE = Command.READ_EVENT, Command.WRITE_EVENTS


def stored(number, data=b'{"a":1}'):
    event = schema.EventRecord(event_type="$metadata", data=data, event_number=number, data_content_type=1)
    return schema.ReadEventCompleted(result=ReadOne.Success, event=schema.ResolvedIndexedEvent(event=event))


async def update(conn):
    return await conn.update_metadata("s", max_count=3)


async def answer(peer, command, message):
    request = await peer.receive(command)
    peer.send(command + 1, request.correlation, message)
    return request


async def test_endless_conflicts_are_retried_with_growing_delays_until_the_deadline(nursery):
    async def refuse_all():
        for number in count():
            await answer(peer, READ, stored(number))
            sent = (await answer(peer, WRITE, not_written(Written.WrongExpectedVersion))).message
            assert (sent.event_stream_id, sent.expected_version, sent.require_master) == ("$$s", number, True)
            times.append(trio.current_time())

    peer, times = Peer(), []
    async with open_to(peer, ANONYMOUS.replace(operation_timeout=10)) as conn:
        nursery.start_soon(refuse_all)
        with pytest.raises(WrongExpectedVersion) as caught:
            await update(conn)
        nursery.cancel_scope.cancel()
    assert caught.value.expected == len(times) - 1
    assert 0 < times[1] - times[0] < 0.1 < times[-1] - times[-2]
    assert 9 < times[-1] < 10


async def test_the_read_and_the_write_use_the_same_options(nursery):
    peer = Peer()
    jane = Credentials("jane", "secret")
    async with open_to(peer) as conn:
        for master in (True, False):
            call = Call(nursery, conn.update_metadata, "s", max_count=3, require_master=master, credentials=jane)
            read = await answer(peer, READ, schema.ReadEventCompleted(result=ReadOne.NoStream))
            write = await answer(peer, WRITE, written(0, 0))
            assert read.message.require_master is write.message.require_master is master
            assert write.message.expected_version == NO_STREAM
            assert (await call.value()).version == 0
            assert [request.credentials for request in (read, write)] == [jane, jane]


async def test_all_attempts_share_one_deadline(nursery):
    peer = Peer()
    settings = ANONYMOUS.replace(operation_timeout=2, attempt_timeout=5)
    async with open_to(peer, settings) as conn:
        call = Call(nursery, update, conn)
        read = await peer.receive(READ)
        await trio.sleep(1.5)
        peer.send(READ + 1, read.correlation, stored(4))
        write = await peer.receive(WRITE)
        await trio.sleep(0.3)
        peer.send(WRITE + 1, write.correlation, not_written(Written.WrongExpectedVersion))
        await peer.receive(READ)
        assert isinstance(await call.error(), OperationTimedOut)
        assert trio.current_time() == pytest.approx(2, abs=0.1)
        assert_nothing_left(conn)


@pytest.mark.parametrize(("ours", "number"), [(True, 5), (False, 5), (False, 6)])
async def test_a_refused_retry_is_looked_up_in_the_metastream(ours, number, nursery):
    """A metastream shows only its last event, so the search is conclusive only if that has our number."""
    first, second = Peer(), Peer()
    async with open_over(first, second, settings=AT_ONCE) as conn:
        call = Call(nursery, update, conn)
        await answer(first, READ, stored(4))
        event_id = (await first.receive(WRITE)).message.events[0].event_id
        first.hang_up()
        await answer(second, WRITE, not_written(Written.WrongExpectedVersion))
        last = page([number], -1, end=True, last=number)
        last.events[0].event.event_id = event_id if ours else bytes(16)
        await answer(second, Command.READ_STREAM_EVENTS_BACKWARD, last)
        if ours:
            assert (await call.value()).version == 5
        elif number == 5:
            # Our write was refused, so the update starts again.
            await answer(second, READ, stored(5))
            await answer(second, WRITE, written(6, 6))
            assert (await call.value()).version == 6
        else:
            assert isinstance(await call.error(), OutcomeUnknown)


async def test_a_read_only_connection_refuses_before_it_reads():
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(read_only=True)) as conn:
        with pytest.raises(ReadOnly, match="nothing was sent"):
            await update(conn)
    assert peer.commands() == []


async def test_custom_keys_are_written_as_they_were_when_the_call_began(node, conn):
    custom = {"owner": "ana"}
    node.faults.delay(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: conn.update_metadata("s", custom=custom))
        await trio.sleep(0.5)
        custom["owner"] = "ben"
    assert (await conn.get_metadata("s")).custom == {"owner": "ana"}
