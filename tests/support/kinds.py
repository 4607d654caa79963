"""One of each kind of request, and how it may be repeated if no answer came."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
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
from tests.support.peer import Call, Peer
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
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.writing import CommitTransaction, TransactionOrigin
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

EVENTS = new_events(2)
"""The events of every append in this module."""
_IDS = tuple(event.id for event in EVENTS)

Answer = tuple[int, Any]


@dataclass(frozen=True)
class Kind:
    """A request: its `Resend` rule, the call that sends it, its command, and a server's answer."""

    name: str
    resend: Resend
    verb: Callable[[Connection], Awaitable[Any]]
    command: int
    answer: Answer
    #: A page that got no answer is asked for in a smaller one.
    is_page: bool = False
    #: A subscription is never too much for a session.
    is_feed: bool = False
    #: The ids in its `OutcomeUnknown`.
    event_ids: tuple[UUID, ...] = ()
    #: The call makes the event itself, so its id is unknown before.
    makes_event: bool = False
    #: Servers take long over it by its nature.
    is_slow: bool = False

    def __str__(self):
        return self.name

    @property
    def patience(self):
        """After how long without an answer a server has ignored it, as it does until it has loaded its groups."""
        return {
            Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION: 1.0,
            Command.CREATE_PERSISTENT_SUBSCRIPTION: 2.0,
            Command.UPDATE_PERSISTENT_SUBSCRIPTION: 2.0,
            Command.DELETE_PERSISTENT_SUBSCRIPTION: 2.0,
        }.get(Command(self.command))

    def writes(self, event_ids):
        """Return whether these are the ids of its events."""
        return len(event_ids) == 1 if self.makes_event else event_ids == self.event_ids


async def ping(conn):
    await conn.ping()


async def subscribe(conn):
    async with conn.subscribe_live("s"):
        pass


async def subscribe_to_all(conn):
    async with conn.subscribe_all_live():
        pass


async def connect(conn):
    async with conn.subscribe_persistent("s", "g"):
        pass


async def read_stream(conn, **options):
    return [event.number async for event in conn.read_stream("s", **options)]


async def read_all(conn, **options):
    return len([event async for event in conn.read_all(**options)])


class _Filters:
    """The server filters: that it is asked whether it does is another request."""

    known = True
    skips_events = False


async def read_filtered(conn, **options):
    conn._engine.filter_support = _Filters()
    return await read_all(conn, filter=Filter.by_stream("s"), **options)


def append(expected):
    return lambda conn: conn.append("s", EVENTS, expected=expected)


def delete(expected, *, hard):
    return lambda conn: conn.delete_stream("s", expected=expected, hard=hard)


async def ensure(conn, *, update):
    return await conn.ensure_persistent("s", "g", update=update)


def set_metadata(expected):
    return lambda conn: conn.set_metadata("s", StreamMetadata(max_count=3), expected=expected)


def set_default_acl(expected):
    return lambda conn: conn.set_default_acl(DefaultAcl(), expected=expected)


def execute(message, command=None):
    return lambda conn: conn.execute(message, command=command)


async def begin(conn):
    await conn.transaction("s", expected=3).__aenter__()


async def write(conn):
    transaction = await conn.continue_transaction(7).__aenter__()
    await transaction.write(EVENTS)


def commit(expected):
    """Return the request at the end of a transaction's block, or None if it was begun elsewhere."""
    begun = None if expected is None else TransactionOrigin("s", expected)
    operation = CommitTransaction(7, begun, _IDS, require_master=True)
    return lambda conn: conn._engine.requests.call(operation)


READ_BACKWARD = Command.READ_STREAM_EVENTS_BACKWARD
NO_STREAM_YET = (
    READ_BACKWARD + 1,
    schema.ReadStreamEventsCompleted(result=Read.NoStream, last_event_number=-1),
)
"""The answer to a search of a stream that never existed."""

CONFIRMED = (Command.SUBSCRIPTION_CONFIRMATION, confirmed())
STREAM_PAGE = (Command.READ_STREAM_EVENTS_FORWARD_COMPLETED, page([0], 1, end=True))
LOG_PAGE = log_page([], 9, 9)
FILTERED_PAGE = schema.FilteredReadAllEventsCompleted(
    next_commit_position=9, next_prepare_position=9, is_end_of_stream=True
)
APPENDED = (Command.WRITE_EVENTS_COMPLETED, written(4, 5))
DELETED = (Command.DELETE_STREAM_COMPLETED, schema.DeleteStreamCompleted(result=Written.Success))

CREATE_GROUP = Command.CREATE_PERSISTENT_SUBSCRIPTION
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

_EVENT = messages.ReadEvent(event_stream_id="s", event_number=0)
_WRITE = messages.WriteEvents(event_stream_id="s", expected_version=3)
_DELETE = messages.DeleteStream(event_stream_id="s", expected_version=3, hard_delete=True)


def _kinds():
    again = partial(Kind, resend=Resend.AGAIN)
    yield again("ping", verb=ping, command=Command.PING, answer=(Command.PONG, b""))
    read = (Command.READ_EVENT, (Command.READ_EVENT_COMPLETED, event_read()))
    yield again("read an event", verb=lambda conn: conn.read_event("s", 0), command=read[0], answer=read[1])
    yield again("execute a read", verb=execute(_EVENT), command=read[0], answer=read[1])
    yield again(
        "the last number",
        verb=lambda conn: conn.last_number("s"),
        command=READ_BACKWARD,
        answer=(READ_BACKWARD + 1, page([7], 6)),
    )
    yield again("read metadata", verb=lambda conn: conn.get_metadata("s"), command=read[0], answer=read[1])
    yield again("the default rights", verb=lambda conn: conn.get_default_acl(), command=read[0], answer=read[1])
    all_forward = Command.READ_ALL_EVENTS_FORWARD
    yield again("the head", verb=lambda conn: conn.head(), command=all_forward, answer=(all_forward + 1, LOG_PAGE))
    yield again("begin a transaction", verb=begin, command=Command.TRANSACTION_START, answer=STARTED)
    subscribing = partial(again, command=Command.SUBSCRIBE_TO_STREAM, answer=CONFIRMED, is_feed=True)
    yield subscribing("subscribe", verb=subscribe)
    yield subscribing("subscribe to all", verb=subscribe_to_all)
    yield again(
        "connect to a group",
        verb=connect,
        command=grouping.CONNECT,
        answer=(grouping.CONFIRMATION, grouping.confirmed()),
        is_feed=True,
    )
    yield from _pages()
    yield from _as_once()
    yield from _protected()
    yield from _looked_for()
    yield from _never()


def _pages():
    """Yield reads of several events, so that a retry can request fewer."""
    reading = partial(Kind, resend=Resend.AGAIN, is_page=True)
    yield reading("read a stream", verb=read_stream, command=Command.READ_STREAM_EVENTS_FORWARD, answer=STREAM_PAGE)
    yield reading(
        "read a stream backwards",
        verb=partial(read_stream, backwards=True),
        command=READ_BACKWARD,
        answer=(READ_BACKWARD + 1, page([0], -1, end=True)),
    )
    for command, backwards in ((Command.READ_ALL_EVENTS_FORWARD, False), (Command.READ_ALL_EVENTS_BACKWARD, True)):
        name = "read the log backwards" if backwards else "read the log"
        verb = partial(read_all, backwards=backwards)
        yield reading(name, verb=verb, command=command, answer=(command + 1, LOG_PAGE))
    for command, reply, backwards in (
        (Command.FILTERED_READ_ALL_EVENTS_FORWARD, 0xBB, False),
        (Command.FILTERED_READ_ALL_EVENTS_BACKWARD, 0xBE, True),
    ):
        name = "read with a filter backwards" if backwards else "read with a filter"
        verb = partial(read_filtered, backwards=backwards)
        yield reading(name, verb=verb, command=command, answer=(reply, FILTERED_PAGE))


def _as_once():
    """Requests that can be repeated because they set a state."""
    ensuring = partial(Kind, resend=Resend.AS_ONCE, command=CREATE_GROUP)
    for result, update in ((GroupResult.Success, True), (GroupResult.AlreadyExists, False)):
        verb = partial(ensure, update=update)
        yield ensuring(f"ensure a group: {result.name}", verb=verb, answer=group_created(result))


def _protected():
    """Requests that are protected by an expected version, or write nothing."""
    appending = partial(Kind, resend=Resend.SAME_IDS, command=Command.WRITE_EVENTS, answer=APPENDED, event_ids=_IDS)
    yield appending("append at a number", verb=append(3))
    yield appending("append nothing", verb=lambda conn: conn.append("s", [], expected=ANY), event_ids=())
    setting = partial(appending, event_ids=(), makes_event=True)
    yield setting("set metadata at a number", verb=set_metadata(3))
    yield setting("set metadata where there is none", verb=set_metadata(NO_STREAM))
    yield setting("set the default rights at a number", verb=set_default_acl(3))
    deleting = partial(Kind, resend=Resend.SAME_IDS, command=Command.DELETE_STREAM, answer=DELETED)
    yield deleting("hard delete at a number", verb=delete(3, hard=True))
    yield deleting("hard delete of no stream", verb=delete(NO_STREAM, hard=True))
    yield _committing(Resend.SAME_IDS, "commit at a number", 3)


def _looked_for():
    appending = partial(Kind, resend=Resend.LOOK_UP, command=Command.WRITE_EVENTS, answer=APPENDED, event_ids=_IDS)
    yield appending("append at any", verb=append(ANY))
    yield appending("append to an existing", verb=append(STREAM_EXISTS))
    yield appending("append to no stream", verb=append(NO_STREAM))
    setting = partial(appending, event_ids=(), makes_event=True)
    yield setting("set the default rights at any", verb=set_default_acl(ANY))
    yield setting("set the default rights where there are none", verb=set_default_acl(NO_STREAM))
    yield _committing(Resend.LOOK_UP, "commit to no stream", NO_STREAM)


def _committing(resend, name, expected):
    command = Command.TRANSACTION_COMMIT
    return Kind(name, resend, commit(expected), command, COMMITTED, event_ids=_IDS)


def _never():
    never = partial(Kind, resend=Resend.NEVER)
    deleting = partial(never, command=Command.DELETE_STREAM, answer=DELETED)
    yield deleting("soft delete at a number", verb=delete(3, hard=False))
    yield deleting("soft delete at any", verb=delete(ANY, hard=False))
    yield deleting("hard delete at any", verb=delete(ANY, hard=True))
    yield never(
        "create a group",
        verb=lambda conn: conn.create_persistent("s", "g"),
        command=CREATE_GROUP,
        answer=group_created(GroupResult.Success),
    )
    yield never(
        "update a group",
        verb=lambda conn: conn.update_persistent("s", "g", PersistentSettings()),
        command=Command.UPDATE_PERSISTENT_SUBSCRIPTION,
        answer=(Command.UPDATE_PERSISTENT_SUBSCRIPTION_COMPLETED, schema.UpdatePersistentSubscriptionCompleted()),
    )
    yield never(
        "delete a group",
        verb=lambda conn: conn.delete_persistent("s", "g"),
        command=Command.DELETE_PERSISTENT_SUBSCRIPTION,
        answer=(Command.DELETE_PERSISTENT_SUBSCRIPTION_COMPLETED, schema.DeletePersistentSubscriptionCompleted()),
    )
    setting = partial(never, command=Command.WRITE_EVENTS, answer=APPENDED, makes_event=True)
    yield setting("set metadata at any", verb=set_metadata(ANY))
    yield setting("set metadata where there is some", verb=set_metadata(STREAM_EXISTS))
    yield _committing(Resend.NEVER, "commit at any", ANY)
    yield _committing(Resend.NEVER, "commit what was begun elsewhere", None)
    yield never("write to a transaction", verb=write, command=Command.TRANSACTION_WRITE, answer=ADDED, event_ids=_IDS)
    yield never(
        "scavenge",
        verb=lambda conn: conn.scavenge(),
        command=Command.SCAVENGE_DATABASE,
        answer=(Command.SCAVENGE_DATABASE_COMPLETED, schema.ScavengeDatabaseResponse(scavengeId="7")),
        is_slow=True,
    )
    for message in (
        _WRITE,
        _DELETE,
        messages.TransactionStart(event_stream_id="s", expected_version=3),
        messages.TransactionWrite(transaction_id=7),
        messages.TransactionCommit(transaction_id=7),
        messages.CreatePersistentSubscription(subscription_group_name="g", event_stream_id="s"),
        messages.UpdatePersistentSubscription(subscription_group_name="g", event_stream_id="s"),
        messages.DeletePersistentSubscription(subscription_group_name="g", event_stream_id="s"),
        messages.ScavengeDatabase(),
    ):
        name = type(message).__name__
        command = Command[_screaming(name)]
        yield never(
            f"execute {name}",
            verb=execute(message),
            command=command,
            answer=(command + 1, b""),
            is_slow=name == "ScavengeDatabase",
        )


def _screaming(name):
    """`WriteEvents` as `WRITE_EVENTS`."""
    return "".join(f"_{letter}" if letter.isupper() else letter.upper() for letter in name).strip("_")


KINDS = list(_kinds())


def sample(kinds):
    """Parametrize over these kinds. Of those that the engine treats alike, all but the first are `long`."""
    seen, cases = set(), []
    for kind in kinds:
        is_delete = kind.command == Command.DELETE_STREAM
        treatment = kind.resend, kind.is_page, kind.is_feed, kind.is_slow, kind.patience, is_delete
        cases.append(pytest.param(kind, id=kind.name, marks=pytest.mark.long if treatment in seen else ()))
        seen.add(treatment)
    return pytest.mark.parametrize("kind", cases)


each_kind = sample(KINDS)
each_page = pytest.mark.parametrize("kind", [kind for kind in KINDS if kind.is_page], ids=str)


def each(*resends, sampled=True):
    """Parametrize over the kinds with these retry rules. Pages are left out, because their retries are smaller."""
    chosen = [kind for kind in KINDS if kind.resend in resends and not kind.is_page]
    return sample(chosen) if sampled else pytest.mark.parametrize("kind", chosen, ids=str)


def ready(kind):
    """A peer that carries out requests."""
    peer = Peer()
    answer_all(peer, kind.command, kind.answer)
    return peer


async def send(nursery, conn, peer, kind):
    """Start a call whose request reaches the peer and gets no answer."""
    peer.handlers.pop(kind.command, None)
    call = Call(nursery, kind.verb, conn)
    return call, await peer.receive(kind.command)


def of_kind(peer, kind):
    """The requests of this kind that came to a peer after its handshake."""
    return [request for request in asked(peer) if request.command == kind.command]


def refusing(kind, result):
    """The answer of a server that refuses a write with this result."""
    if kind.command == Command.DELETE_STREAM:
        return kind.answer[0], schema.DeleteStreamCompleted(result=result)
    if kind.command == Command.TRANSACTION_COMMIT:
        return kind.answer[0], not_committed(result)
    return kind.answer[0], not_written(result)
