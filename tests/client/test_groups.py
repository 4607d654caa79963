"""Creating, updating and deleting groups: requests, results and lost answers."""

import pytest
import trio

from tests.support.kinds import CREATE_GROUP, GroupResult, group_created
from tests.support.lost import answer_all, lose, open_over
from tests.support.peer import ANONYMOUS, Call, Peer, open_to
from trio_extreme import (
    AccessDenied,
    BadRequest,
    Credentials,
    InvalidArgument,
    OutcomeUnknown,
    PersistentSettings,
)
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

UPDATE_GROUP, UPDATED = Command.UPDATE_PERSISTENT_SUBSCRIPTION, Command.UPDATE_PERSISTENT_SUBSCRIPTION_COMPLETED
DELETE_GROUP, DELETED = Command.DELETE_PERSISTENT_SUBSCRIPTION, Command.DELETE_PERSISTENT_SUBSCRIPTION_COMPLETED
Changed = schema.UpdatePersistentSubscriptionCompleted.UpdatePersistentSubscriptionResult
EXISTS = group_created(GroupResult.AlreadyExists, "Group 'g' already exists.")


def changed(result, reason=""):
    return UPDATED, schema.UpdatePersistentSubscriptionCompleted(result=result, reason=reason)


SETTINGS = PersistentSettings(max_retry_count=2)
OPS = Credentials("ops", "secret")


async def test_what_is_sent():
    peer = Peer()
    answer_all(peer, CREATE_GROUP, group_created(GroupResult.Success))
    answer_all(peer, UPDATE_GROUP, (UPDATED, b""))
    answer_all(peer, DELETE_GROUP, (DELETED, b""))
    async with open_to(peer) as conn:
        await conn.create_persistent("s", "g", SETTINGS, credentials=OPS)
        await conn.update_persistent("s", "g", SETTINGS, credentials=OPS)
        await conn.delete_persistent("s", "g", credentials=OPS)
        await conn.create_persistent("s", "g")
    create, update, delete, plain = [request for request in peer.log if request.command >= CREATE_GROUP][1:]
    messages = [create.message, update.message, delete.message, plain.message]
    assert [(message.event_stream_id, message.subscription_group_name) for message in messages] == [("s", "g")] * 4
    assert [messages[index].max_retry_count for index in (0, 1, 3)] == [2, 2, 10]
    assert [request.credentials for request in (create, update, delete, plain)] == [OPS, OPS, OPS, None]


async def test_a_place_that_32_bits_cannot_say():
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(protocol_version=3)) as conn:
        for verb in (conn.create_persistent, conn.update_persistent, conn.ensure_persistent):
            with pytest.raises(InvalidArgument, match="start_from must be at most 2,147,483,646"):
                await verb("s", "g", PersistentSettings(start_from=2**31 - 1))
    assert peer.commands() == []


# --- a group that is to be there


async def test_a_group_that_was_there():
    peer = Peer()
    answer_all(peer, CREATE_GROUP, EXISTS)
    answer_all(peer, UPDATE_GROUP, changed(Changed.Success))
    async with open_to(peer) as conn:
        assert await conn.ensure_persistent("s", "g", SETTINGS, credentials=OPS) is False
        assert peer.commands() == [CREATE_GROUP]
        assert await conn.ensure_persistent("s", "g", SETTINGS, update=True, credentials=OPS) is False
    assert peer.commands() == [CREATE_GROUP, CREATE_GROUP, UPDATE_GROUP]
    update = peer.log[-1]
    assert (update.message.max_retry_count, update.credentials) == (2, OPS)


async def test_a_group_that_goes_while_it_is_updated(nursery):
    peer = Peer()
    async with open_to(peer) as conn:
        ensuring = Call(nursery, conn.ensure_persistent, "s", "g", update=True)
        for command, answer in (
            (CREATE_GROUP, EXISTS),
            (UPDATE_GROUP, changed(Changed.DoesNotExist)),
            (CREATE_GROUP, group_created(GroupResult.Success)),
        ):
            request = await peer.receive(command)
            peer.send(answer[0], request.correlation, answer[1])
        assert await ensuring.value() is True


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (group_created(GroupResult.AccessDenied), AccessDenied),
        (group_created(GroupResult.Fail, "Bad stream name."), BadRequest),
    ],
)
async def test_a_group_that_cannot_be(answer, error):
    peer = Peer()
    answer_all(peer, CREATE_GROUP, answer)
    async with open_to(peer) as conn:
        with pytest.raises(error):
            await conn.ensure_persistent("s", "g", update=True)
    assert peer.commands() == [CREATE_GROUP]


async def test_all_of_it_has_the_deadline_of_one_call(nursery):
    """After the timeout the group may or may not be updated."""
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(operation_timeout=10, attempt_timeout=20)) as conn:
        ensuring = Call(nursery, conn.ensure_persistent, "s", "g", update=True)
        request = await peer.receive(CREATE_GROUP)
        await trio.sleep(1.5)
        peer.send(EXISTS[0], request.correlation, EXISTS[1])
        await peer.receive(UPDATE_GROUP)
        assert isinstance(await ensuring.error(), OutcomeUnknown)
        assert trio.current_time() == pytest.approx(10)


# --- lost


async def test_an_update_is_sent_again_by_who_wants_the_group_so_in_the_end(nursery):
    peer, second = Peer(), Peer()
    answer_all(peer, CREATE_GROUP, EXISTS)
    answer_all(second, UPDATE_GROUP, changed(Changed.Success))
    async with open_over(peer, second) as conn:
        ensuring = Call(nursery, conn.ensure_persistent, "s", "g", SETTINGS, update=True)
        request = await peer.receive(UPDATE_GROUP)
        await lose(peer)
        assert await ensuring.value() is False
    assert [again.payload for again in second.log if again.command == UPDATE_GROUP] == [request.payload]


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        # It may have been allowed when the first attempt came.
        (group_created(GroupResult.AccessDenied), OutcomeUnknown),
        # The first attempt had the same invalid settings.
        (group_created(GroupResult.Fail, "Bad stream name."), BadRequest),
    ],
)
async def test_a_refusal_of_the_second_attempt(answer, error, nursery):
    peer, second = Peer(), Peer()
    answer_all(second, CREATE_GROUP, answer)
    async with open_over(peer, second) as conn:
        ensuring = Call(nursery, conn.ensure_persistent, "s", "g")
        await peer.receive(CREATE_GROUP)
        await lose(peer)
        assert type(await ensuring.error()) is error
