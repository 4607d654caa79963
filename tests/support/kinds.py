"""One of each kind of request, and how it may be repeated if no answer came."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from operator import methodcaller
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest

from tests.support import grouping
from tests.support.answers import (
    Read,
    Written,
    committed,
    confirmed,
    event_read,
    log_page,
    not_committed,
    not_written,
    page,
    written,
)
from tests.support.helpers import new_events
from tests.support.lost import answer_all, asked
from tests.support.peer import Call, Peer, answer_to
from trio_extreme import (
    ANY,
    NO_STREAM,
    STREAM_EXISTS,
    Connection,
    DefaultAcl,
    PersistentSettings,
    StreamMetadata,
    messages,
)
from trio_extreme.model.filters import Filter
from trio_extreme.operations.persistent import UpdateGroup
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.writing import CommitTransaction, TransactionOrigin
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

EVENTS = new_events(2)
"""The events of every append in this module."""
_IDS = tuple(event.id for event in EVENTS)


@dataclass(frozen=True)
class Kind:
    """A request: the call that sends it, its command, a server's answer, and its `Resend` rule."""

    name: str
    verb: Callable[[Connection], Awaitable[Any]]
    command: int
    message: Any
    resend: Resend = Resend.AGAIN
    is_page: bool = False
    is_subscription: bool = False
    #: The ids in its `OutcomeUnknown`; None if the call makes one event itself.
    event_ids: tuple[UUID, ...] | None = ()

    def __str__(self):
        return self.name

    @property
    def is_slow(self):
        return self.command == Command.SCAVENGE_DATABASE

    @property
    def ignored_after(self):
        """Seconds after which a server has ignored it, as it does until it has loaded its groups."""
        return {grouping.CONNECT: 1.0, CREATE_GROUP: 2.0, UPDATE_GROUP: 2.0, DELETE_GROUP: 2.0}.get(self.command)

    def writes(self, event_ids):
        return len(event_ids) == 1 if self.event_ids is None else event_ids == self.event_ids


def subscribe(method, *args):
    async def enter_and_leave(conn):
        async with getattr(conn, method)(*args):
            pass

    return enter_and_leave


async def read_stream(conn, **options):
    return [event.number async for event in conn.read_stream("s", **options)]


async def read_all(conn, **options):
    return len([event async for event in conn.read_all(**options)])


async def read_filtered(conn, **options):
    # The probe for filter support would be another request.
    conn._engine.filter_support = SimpleNamespace(known=True, skips_events=False)
    return await read_all(conn, filter=Filter.by_stream("s"), **options)


async def begin(conn):
    await conn.transaction("s", expected=3).__aenter__()


async def write(conn):
    transaction = await conn.continue_transaction(7).__aenter__()
    await transaction.write(EVENTS)


def commit(expected):
    """Send the request that ends a transaction's block. `expected` is None if it was begun elsewhere."""
    begun = None if expected is None else TransactionOrigin("s", expected)
    operation = CommitTransaction(7, begun, _IDS, require_master=True)
    return lambda conn: conn._engine.requests.call(operation)


def _update_without_reading(conn):
    """`update_persistent` first reads the old settings, which is a request of another kind."""
    return conn._engine.requests.call(conn._configure(UpdateGroup, "s", "g", PersistentSettings()))


READ_BACKWARD = Command.READ_STREAM_EVENTS_BACKWARD
NO_STREAM_YET = (READ_BACKWARD + 1, schema.ReadStreamEventsCompleted(result=Read.NoStream, last_event_number=-1))
"""The answer to a search of a stream that never existed."""

CREATE_GROUP = Command.CREATE_PERSISTENT_SUBSCRIPTION
UPDATE_GROUP, DELETE_GROUP = Command.UPDATE_PERSISTENT_SUBSCRIPTION, Command.DELETE_PERSISTENT_SUBSCRIPTION
GroupResult = schema.CreatePersistentSubscriptionCompleted.CreatePersistentSubscriptionResult


def group_created(result, reason=""):
    return CREATE_GROUP + 1, schema.CreatePersistentSubscriptionCompleted(result=result, reason=reason)


STARTED = (
    Command.TRANSACTION_START_COMPLETED,
    schema.TransactionStartCompleted(transaction_id=7, result=Written.Success),
)
ADDED = (
    Command.TRANSACTION_WRITE_COMPLETED,
    schema.TransactionWriteCompleted(transaction_id=7, result=Written.Success),
)
COMMITTED = (Command.TRANSACTION_COMMIT_COMPLETED, committed(4, 5))


def _reads():
    yield Kind("ping", methodcaller("ping"), Command.PING, b"")
    reading = partial(Kind, command=Command.READ_EVENT, message=event_read())
    yield reading("read an event", methodcaller("read_event", "s", 0))
    yield reading("execute a read", methodcaller("execute", messages.ReadEvent(event_stream_id="s", event_number=0)))
    yield reading("read metadata", methodcaller("get_metadata", "s"))
    yield reading("read the default ACL", methodcaller("get_default_acl"))
    yield Kind("last number", methodcaller("last_number", "s"), READ_BACKWARD, page([7], 6))
    log = log_page([], 9, 9)
    yield Kind("head", methodcaller("head"), Command.READ_ALL_EVENTS_FORWARD, log)

    subscribing = partial(Kind, is_subscription=True)
    yield subscribing("subscribe", subscribe("subscribe_live", "s"), Command.SUBSCRIBE_TO_STREAM, confirmed())
    yield subscribing("subscribe to all", subscribe("subscribe_all_live"), Command.SUBSCRIBE_TO_STREAM, confirmed())
    yield subscribing(
        "join a group", subscribe("subscribe_persistent", "s", "g"), grouping.CONNECT, grouping.confirmed()
    )

    filtered = schema.FilteredReadAllEventsCompleted(
        next_commit_position=9, next_prepare_position=9, is_end_of_stream=True
    )
    for read, command, message in (
        (read_stream, Command.READ_STREAM_EVENTS_FORWARD, page([0], 1, end=True)),
        (read_stream, READ_BACKWARD, page([0], -1, end=True)),
        (read_all, Command.READ_ALL_EVENTS_FORWARD, log),
        (read_all, Command.READ_ALL_EVENTS_BACKWARD, log),
        (read_filtered, Command.FILTERED_READ_ALL_EVENTS_FORWARD, filtered),
        (read_filtered, Command.FILTERED_READ_ALL_EVENTS_BACKWARD, filtered),
    ):
        yield Kind(command.name, partial(read, backwards="BACKWARD" in command.name), command, message, is_page=True)


def _writes():
    same, search, never = Resend.SAME_IDS, Resend.LOOK_UP, Resend.NEVER
    # Each has the rule for each expected version.
    # These leave nothing to keep, so each call is a single request.
    metadata = StreamMetadata(acl=None, truncate_before=0)
    default_acl = DefaultAcl(user_streams=None, system_streams=None)
    for name, arguments, ids, rules in (
        ("append", ("s", EVENTS), _IDS, {3: same, ANY: search, STREAM_EXISTS: search, NO_STREAM: search}),
        ("append", ("s", []), (), {ANY: same}),
        ("set_metadata", ("s", metadata), None, {3: same, NO_STREAM: same, ANY: never, STREAM_EXISTS: never}),
        ("set_default_acl", (default_acl,), None, {3: same, ANY: search, NO_STREAM: search}),
    ):
        for expected, rule in rules.items():
            verb = methodcaller(name, *arguments, expected=expected)
            yield Kind(f"{name} at {expected}", verb, Command.WRITE_EVENTS, written(4, 5), rule, event_ids=ids)

    deleted = schema.DeleteStreamCompleted(result=Written.Success)
    for how, rules in (("soft", {3: never, ANY: never}), ("hard", {3: same, NO_STREAM: same, ANY: never})):
        for expected, rule in rules.items():
            verb = methodcaller("delete_stream", "s", expected=expected, hard=how == "hard")
            yield Kind(f"{how} delete at {expected}", verb, Command.DELETE_STREAM, deleted, rule)

    yield Kind("begin a transaction", begin, Command.TRANSACTION_START, STARTED[1])
    yield Kind("write to a transaction", write, Command.TRANSACTION_WRITE, ADDED[1], never, event_ids=_IDS)
    for expected, rule in {3: same, NO_STREAM: search, ANY: never, None: never}.items():
        verb = commit(expected)
        yield Kind(f"commit at {expected}", verb, Command.TRANSACTION_COMMIT, COMMITTED[1], rule, event_ids=_IDS)


_NEEDS_NO_READ = PersistentSettings(start_from=0)
"""For a group that starts at the end, a request of another kind comes first."""


def _other_changes():
    for result, update in ((GroupResult.Success, True), (GroupResult.AlreadyExists, False)):
        verb = methodcaller("ensure_persistent", "s", "g", _NEEDS_NO_READ, update=update)
        yield Kind(f"ensure a group: {result.name}", verb, CREATE_GROUP, group_created(result)[1], Resend.AS_ONCE)
    never = partial(Kind, message=b"", resend=Resend.NEVER)
    yield never("create a group", methodcaller("create_persistent", "s", "g", _NEEDS_NO_READ), CREATE_GROUP)
    yield never("update a group", _update_without_reading, UPDATE_GROUP)
    yield never("delete a group", methodcaller("delete_persistent", "s", "g"), DELETE_GROUP)
    started = schema.ScavengeDatabaseResponse(scavengeId="7")
    yield never("scavenge", methodcaller("scavenge"), Command.SCAVENGE_DATABASE, message=started)
    for command, message in {
        Command.WRITE_EVENTS: messages.WriteEvents(event_stream_id="s", expected_version=3),
        Command.DELETE_STREAM: messages.DeleteStream(event_stream_id="s", expected_version=3, hard_delete=True),
        Command.TRANSACTION_START: messages.TransactionStart(event_stream_id="s", expected_version=3),
        Command.TRANSACTION_WRITE: messages.TransactionWrite(transaction_id=7),
        Command.TRANSACTION_COMMIT: messages.TransactionCommit(transaction_id=7),
        CREATE_GROUP: messages.CreatePersistentSubscription(subscription_group_name="g", event_stream_id="s"),
        UPDATE_GROUP: messages.UpdatePersistentSubscription(subscription_group_name="g", event_stream_id="s"),
        DELETE_GROUP: messages.DeletePersistentSubscription(subscription_group_name="g", event_stream_id="s"),
        Command.SCAVENGE_DATABASE: messages.ScavengeDatabase(),
    }.items():
        yield never(f"execute {command.name}", methodcaller("execute", message), command)


KINDS = [*_reads(), *_writes(), *_other_changes()]


def sample(kinds):
    """Parametrize over these kinds. Of those that the engine treats alike, all but the first are `long`."""
    seen, cases = set(), []
    for kind in kinds:
        is_delete = kind.command == Command.DELETE_STREAM
        treatment = kind.resend, kind.is_page, kind.is_subscription, kind.is_slow, kind.ignored_after, is_delete
        cases.append(pytest.param(kind, id=kind.name, marks=pytest.mark.long if treatment in seen else ()))
        seen.add(treatment)
    return pytest.mark.parametrize("kind", cases)


each_kind = sample(KINDS)


def each(*resends, sampled=True):
    """Parametrize over the kinds with these retry rules. Pages are left out, because their retries are smaller."""
    chosen = [kind for kind in KINDS if kind.resend in resends and not kind.is_page]
    return sample(chosen) if sampled else pytest.mark.parametrize("kind", chosen, ids=str)


def ready(kind):
    """Return a peer that carries out requests of this kind, and has no events for a search to find."""
    peer = Peer()
    answer_all(peer, READ_BACKWARD, NO_STREAM_YET)
    answer_all(peer, kind.command, (answer_to(kind.command), kind.message))
    return peer


async def send(nursery, conn, peer, kind):
    """Start a call whose request reaches the peer and gets no answer."""
    peer.handlers.pop(kind.command, None)
    call = Call(nursery, kind.verb, conn)
    return call, await peer.receive(kind.command)


def of_kind(peer, kind):
    """The requests of this kind that came to a peer after its handshake."""
    return [request for request in asked(peer) if request.command == kind.command]


def refusal(kind, result):
    """The answer of a server that refuses a write with this result."""
    if kind.command == Command.DELETE_STREAM:
        return schema.DeleteStreamCompleted(result=result)
    if kind.command == Command.TRANSACTION_COMMIT:
        return not_committed(result)
    return not_written(result)
