"""A user's calls of `execute`, in all three APIs: they are type-checked, with strict settings, and never run."""

from typing import assert_type

from google.protobuf.message import Message

from trio_extreme import Connection, aio, blocking, messages as m


async def on_trio(conn: Connection, unknown: Message) -> None:
    assert_type(await conn.execute(m.WriteEvents()), m.WriteEventsCompleted)
    assert_type(await conn.execute(m.DeleteStream()), m.DeleteStreamCompleted)
    assert_type(await conn.execute(m.TransactionStart()), m.TransactionStartCompleted)
    assert_type(await conn.execute(m.TransactionWrite()), m.TransactionWriteCompleted)
    assert_type(await conn.execute(m.TransactionCommit()), m.TransactionCommitCompleted)
    assert_type(await conn.execute(m.ReadEvent()), m.ReadEventCompleted)
    assert_type(await conn.execute(m.ReadStreamEvents()), m.ReadStreamEventsCompleted)
    assert_type(await conn.execute(m.ReadAllEvents()), m.ReadAllEventsCompleted)
    assert_type(await conn.execute(m.CreatePersistentSubscription()), m.CreatePersistentSubscriptionCompleted)
    assert_type(await conn.execute(m.UpdatePersistentSubscription()), m.UpdatePersistentSubscriptionCompleted)
    assert_type(await conn.execute(m.DeletePersistentSubscription()), m.DeletePersistentSubscriptionCompleted)
    assert_type(await conn.execute(m.ScavengeDatabase()), m.ScavengeDatabaseCompleted | m.ScavengeDatabaseResponse)
    page = await conn.execute(m.FilteredReadAllEvents(), command=m.Command.FILTERED_READ_ALL_EVENTS_FORWARD)
    assert_type(page, m.FilteredReadAllEventsCompleted | m.ReadAllEventsCompleted)
    assert_type(await conn.execute(unknown), Message)


async def on_asyncio(conn: aio.Connection, unknown: Message) -> None:
    assert_type(await conn.execute(m.WriteEvents()), m.WriteEventsCompleted)
    assert_type((await conn.execute(m.ReadEvent())).event.event.data, bytes)
    assert_type(await conn.execute(unknown), Message)


def on_threads(conn: blocking.Connection, unknown: Message) -> None:
    assert_type(conn.execute(m.WriteEvents()), m.WriteEventsCompleted)
    assert_type(conn.execute(m.ReadEvent()).event.event.data, bytes)
    assert_type(conn.execute(unknown), Message)
