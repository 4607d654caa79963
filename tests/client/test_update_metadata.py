"""`update_metadata` with concurrent writers: requests, retries and the deadline."""

import pytest
import trio

from tests.support.answers import ReadOne, Written, not_written, written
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
from trio_extreme.client.connection import UPDATE_ATTEMPTS
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

READ, WRITE = Command.READ_EVENT, Command.WRITE_EVENTS


def stored(number, data=b'{"a":1}'):
    event = schema.EventRecord(event_type="$metadata", data=data, event_number=number, data_content_type=1)
    return schema.ReadEventCompleted(result=ReadOne.Success, event=schema.ResolvedIndexedEvent(event=event))


async def update(conn):
    return await conn.update_metadata("s", max_count=3)


class Holder:
    """Metadata that another client changes before each of our first `others` writes."""

    def __init__(self, peer, others):
        self._peer = peer
        self._others = others
        self.number = 4
        self.expected = []
        self.data = b""
        peer.handlers[READ] = self._read
        peer.handlers[WRITE] = self._write

    def _read(self, request):
        self._peer.send(READ + 1, request.correlation, stored(self.number))

    def _write(self, request):
        message = schema.WriteEvents.FromString(request.payload)
        assert (message.event_stream_id, message.require_master) == ("$$s", True)
        self.expected.append(message.expected_version)
        self.number += 1
        if self._others:
            self._others -= 1
            answer = not_written(Written.WrongExpectedVersion)
        else:
            self.data = message.events[0].data
            answer = written(self.number, self.number)
        self._peer.send(WRITE + 1, request.correlation, answer)


async def test_it_gives_up_among_too_many():
    peer = Peer()
    holder = Holder(peer, others=UPDATE_ATTEMPTS)
    async with open_to(peer) as conn:
        with pytest.raises(WrongExpectedVersion) as info:
            await update(conn)
    assert info.value.expected == holder.expected[-1] == 3 + UPDATE_ATTEMPTS
    assert len(holder.expected) == UPDATE_ATTEMPTS


async def test_as_whom_and_of_whom_it_is_asked(nursery):
    """The read and the write use the same options."""
    peer = Peer()
    jane = Credentials("jane", "secret")
    async with open_to(peer) as conn:
        for master in (True, False):
            call = Call(nursery, conn.update_metadata, "s", max_count=3, require_master=master, credentials=jane)
            read = await peer.receive(READ)
            assert read.message.require_master is master
            peer.send(READ + 1, read.correlation, schema.ReadEventCompleted(result=ReadOne.NoStream))
            write = await peer.receive(WRITE)
            assert write.message.require_master is master
            assert write.message.expected_version == NO_STREAM
            peer.send(WRITE + 1, write.correlation, written(0, 0))
            assert (await call.value()).version == 0
            assert [request.credentials for request in (read, write)] == [jane, jane]


async def test_all_of_it_has_one_deadline(nursery):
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
async def test_a_write_sent_again_and_refused(ours, number, nursery):
    """A metastream shows only its last event, so the search is conclusive only if that has our number."""
    first, second = Peer(), Peer()
    async with open_over(first, second, settings=AT_ONCE) as conn:
        call = Call(nursery, update, conn)
        read = await first.receive(READ)
        first.send(READ + 1, read.correlation, stored(4))
        event_id = (await first.receive(WRITE)).message.events[0].event_id
        first.hang_up()
        again = await second.receive(WRITE)
        second.send(WRITE + 1, again.correlation, not_written(Written.WrongExpectedVersion))
        look = await second.receive(Command.READ_STREAM_EVENTS_BACKWARD)
        event = schema.EventRecord(
            event_stream_id="$$s", event_number=number, event_type="$metadata", event_id=event_id if ours else bytes(16)
        )
        last = schema.ReadStreamEventsCompleted(
            events=[schema.ResolvedIndexedEvent(event=event)],
            next_event_number=-1,
            last_event_number=number,
            is_end_of_stream=True,
        )
        second.send(Command.READ_STREAM_EVENTS_BACKWARD_COMPLETED, look.correlation, last)
        if ours:
            assert (await call.value()).version == 5
        elif number == 5:
            # Our write was refused, so the update starts again.
            read = await second.receive(READ)
            second.send(READ + 1, read.correlation, stored(5))
            write = await second.receive(WRITE)
            second.send(WRITE + 1, write.correlation, written(6, 6))
            assert (await call.value()).version == 6
        else:
            assert isinstance(await call.error(), OutcomeUnknown)


async def test_a_connection_that_cannot_write_reads_nothing_either():
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(read_only=True)) as conn:
        with pytest.raises(ReadOnly, match="nothing was sent"):
            await update(conn)
    assert peer.commands() == []
