"""Creating, updating and deleting groups: requests, results and lost answers."""

import pytest
import trio

from tests.support.answers import event_read
from tests.support.grouping import STORED
from tests.support.kinds import CREATE_GROUP, GroupResult, group_created
from tests.support.lost import answer_all, lose, open_over
from tests.support.peer import ANONYMOUS, Call, Peer, open_to
from tests.support.serving import OPS
from trio_extreme import AccessDenied, BadRequest, OutcomeUnknown, PersistentSettings
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

UPDATE_GROUP, UPDATED = Command.UPDATE_PERSISTENT_SUBSCRIPTION, Command.UPDATE_PERSISTENT_SUBSCRIPTION_COMPLETED
DELETE_GROUP, DELETED = Command.DELETE_PERSISTENT_SUBSCRIPTION, Command.DELETE_PERSISTENT_SUBSCRIPTION_COMPLETED
Changed = schema.UpdatePersistentSubscriptionCompleted.UpdatePersistentSubscriptionResult
DENIED, INVALID = group_created(GroupResult.AccessDenied), group_created(GroupResult.Fail, "Bad stream name.")
EXISTS = group_created(GroupResult.AlreadyExists, "Group 'g' already exists.")


def changed(result, reason=""):
    return UPDATED, schema.UpdatePersistentSubscriptionCompleted(result=result, reason=reason)


SETTINGS = PersistentSettings(start_from=0, max_retry_count=2)


def show_other_settings(peer):
    answer_all(peer, Command.READ_EVENT, (Command.READ_EVENT_COMPLETED, event_read(data=STORED)))


async def test_requests_carry_settings_and_credentials():
    peer = Peer()
    show_other_settings(peer)
    answer_all(peer, CREATE_GROUP, group_created(GroupResult.Success))
    answer_all(peer, UPDATE_GROUP, (UPDATED, b""))
    answer_all(peer, DELETE_GROUP, (DELETED, b""))
    async with open_to(peer) as conn:
        await conn.create_persistent("s", "g", SETTINGS, credentials=OPS)
        await conn.update_persistent("s", "g", SETTINGS, credentials=OPS)
        await conn.delete_persistent("s", "g", credentials=OPS)
        await conn.create_persistent("s", "g", PersistentSettings(start_from=0))
    create, update, delete, plain = [request for request in peer.log if request.command >= CREATE_GROUP][1:]
    messages = [create.message, update.message, delete.message, plain.message]
    assert [(message.event_stream_id, message.subscription_group_name) for message in messages] == [("s", "g")] * 4
    assert [messages[index].max_retry_count for index in (0, 1, 3)] == [2, 2, 10]
    assert [request.credentials for request in (create, update, delete, plain)] == [OPS, OPS, OPS, None]


# --- ensure_persistent


async def test_an_existing_group_is_updated_only_on_request():
    peer = Peer()
    show_other_settings(peer)
    answer_all(peer, CREATE_GROUP, EXISTS)
    answer_all(peer, UPDATE_GROUP, changed(Changed.Success))
    async with open_to(peer) as conn:
        assert await conn.ensure_persistent("s", "g", SETTINGS, credentials=OPS) is False
        assert peer.commands() == [CREATE_GROUP]
        assert await conn.ensure_persistent("s", "g", SETTINGS, update=True, credentials=OPS) is False
    assert peer.commands() == [CREATE_GROUP, CREATE_GROUP, Command.READ_EVENT, UPDATE_GROUP]
    update = peer.log[-1]
    assert (update.message.max_retry_count, update.credentials) == (2, OPS)


async def test_a_group_deleted_before_the_update_is_created(nursery):
    peer = Peer()
    show_other_settings(peer)
    async with open_to(peer) as conn:
        ensuring = Call(nursery, conn.ensure_persistent, "s", "g", SETTINGS, update=True)
        for command, answer in (
            (CREATE_GROUP, EXISTS),
            (UPDATE_GROUP, changed(Changed.DoesNotExist)),
            (CREATE_GROUP, group_created(GroupResult.Success)),
        ):
            request = await peer.receive(command)
            peer.send(answer[0], request.correlation, answer[1])
        assert await ensuring.value() is True


@pytest.mark.parametrize(("answer", "error"), [(DENIED, AccessDenied), (INVALID, BadRequest)])
async def test_a_refused_create_is_not_followed_by_an_update(answer, error):
    peer = Peer()
    answer_all(peer, Command.READ_EVENT, (Command.READ_EVENT_COMPLETED, event_read(data=b'{"entries":[]}')))
    answer_all(peer, CREATE_GROUP, answer)
    async with open_to(peer) as conn:
        with pytest.raises(error):
            await conn.ensure_persistent("s", "g", SETTINGS, update=True)
    # After a denial, the settings are read to see whether there is anything to do.
    assert [command for command in peer.commands() if command != Command.READ_EVENT] == [CREATE_GROUP]


async def test_create_and_update_share_one_deadline(nursery):
    """After the timeout the group may or may not be updated."""
    peer = Peer()
    show_other_settings(peer)
    async with open_to(peer, ANONYMOUS.replace(operation_timeout=10, attempt_timeout=20)) as conn:
        ensuring = Call(nursery, conn.ensure_persistent, "s", "g", SETTINGS, update=True)
        request = await peer.receive(CREATE_GROUP)
        await trio.sleep(1.5)
        peer.send(EXISTS[0], request.correlation, EXISTS[1])
        await peer.receive(UPDATE_GROUP)
        assert isinstance(await ensuring.error(), OutcomeUnknown)
        assert trio.current_time() == pytest.approx(10)


# --- lost answers


async def test_ensure_persistent_retries_a_lost_update(nursery):
    peer, second = Peer(), Peer()
    show_other_settings(peer)
    answer_all(peer, CREATE_GROUP, EXISTS)
    answer_all(second, UPDATE_GROUP, changed(Changed.Success))
    async with open_over(peer, second) as conn:
        ensuring = Call(nursery, conn.ensure_persistent, "s", "g", SETTINGS, update=True)
        request = await peer.receive(UPDATE_GROUP)
        await lose(peer)
        assert await ensuring.value() is False
    assert [again.payload for again in second.log if again.command == UPDATE_GROUP] == [request.payload]


@pytest.mark.parametrize(("answer", "error"), [(DENIED, OutcomeUnknown), (INVALID, BadRequest)])
async def test_a_refused_retry_is_conclusive_only_for_invalid_settings(answer, error, nursery):
    """The user may still have had the right during the first attempt."""
    peer, second = Peer(), Peer()
    answer_all(second, CREATE_GROUP, answer)
    async with open_over(peer, second) as conn:
        ensuring = Call(nursery, conn.ensure_persistent, "s", "g", SETTINGS)
        await peer.receive(CREATE_GROUP)
        await lose(peer)
        assert type(await ensuring.error()) is error
