"""Helpers for the lines in `calls/`, and the format of their results."""

import json
import re
from collections.abc import AsyncIterable
from inspect import isawaitable

import trio

from trio_extreme import (
    CaughtUp,
    CheckpointError,
    Event,
    LogEvent,
    NakAction,
    NewEvent,
    Position,
    ServerError,
    TrioExtremeError,
    WriteResult,
)

_FREE = {r"Position\(.*?\)": "POS", r"problem='.*'": "problem"}
_ATTRIBUTES = ("stream", "right", "actual", "last_number")
_TIMEOUT = 6.0


async def outcome(value):
    """Return the result of a call, or its error."""
    try:
        if isawaitable(value):
            return await value
        if isinstance(value, AsyncIterable):
            return [item async for item in value]
    except TrioExtremeError as error:
        # The files have the server's refusal, from which a subscription concludes that this is another log.
        is_conclusion = isinstance(error, CheckpointError) and isinstance(error.__cause__, ServerError)
        return error.__cause__ if is_conclusion else error
    return value


def format_result(value):
    """Format a result as in the files."""
    if isinstance(value, list):
        return f"[{', '.join(map(format_result, value))}]"
    if isinstance(value, TrioExtremeError):
        known = {name: getattr(value, name, None) for name in _ATTRIBUTES}
        attributes = ", ".join(f"{name}={known[name]!r}" for name in known if known[name] is not None)
        return type(value).__name__ + (f"({attributes})" if attributes else "")
    if isinstance(value, WriteResult):
        return f"written {value.first}..{value.last}"
    if isinstance(value, Event):
        link = f" <- {value.link.stream}/{value.link.number} resolved={value.resolved}" if value.link else ""
        return f"{value.stream}/{value.number} {value.type}{link}"
    text = value if isinstance(value, str) else repr(value)
    for pattern, replacement in _FREE.items():
        text = re.sub(pattern, replacement, text)
    return text


def event(type="A", data=b"{}", metadata=b""):
    return NewEvent(type, data, metadata, is_json=True)


def position_after(written, bytes):
    """Return the position this many bytes after that of a write."""
    return Position(written.position.commit + bytes, written.position.prepare + bytes)


async def succeeds(call):
    await call
    return True


async def has_event(events):
    async for _ in events:
        return True
    return False


async def names(events):
    """List the events that are not system events."""
    return repr([f"{event.stream}/{event.number}" async for event in events if not event.stream.startswith("$")])


async def types(events):
    return repr([event.type[:6] async for event in events])


async def transact(connection, stream, *writes, **options):
    async with connection.transaction(stream, **options) as transaction:
        for events in writes:
            await transaction.write(events)
    return transaction.result


async def enters(subscription):
    async with subscription:
        return True


async def pushes(subscription):
    """Return whether an event arrives within a few seconds."""
    async with subscription as events:
        with trio.move_on_after(_TIMEOUT):
            async for _ in events:
                return True
    return False


async def notices(subscription):
    """List the types of the items up to `CaughtUp`."""
    kinds = []
    async with subscription as events:
        async for item in events.with_notices():
            kinds.append(type(item).__name__)
            if isinstance(item, CaughtUp):
                break
    return repr(kinds)


async def caught_up(subscription):
    """The events until the subscription has caught up."""
    found = []
    async with subscription as events:
        async for item in events.with_notices():
            if isinstance(item, CaughtUp):
                break
            found.append(item)
    return found


async def follow(connection, filter):
    """The events that a filter selects, and whether one comes that is written later."""
    found = []
    async with connection.subscribe_all(filter=filter) as events:
        async for item in events.with_notices():
            if isinstance(item, CaughtUp):
                written = await connection.append("ford-1", event("OrderPaid"))
                break
            if isinstance(item, LogEvent):
                found.append(f"{item.stream}/{item.number}")
        with trio.move_on_after(3):
            async for item in events:
                if (item.stream, item.number) == ("ford-1", written.first):
                    return repr([*found, "live"])
    return repr([*found, "no live"])


# Groups


async def figures(group):
    details = await group
    known = {name: getattr(details.summary, name) for name in ("processed", "checkpoint", "last_known")}
    return ", ".join(f"{name}={value}" for name, value in [*known.items(), ("parked", details.parked)])


async def delivered(subscription, *, acks=True):
    """The numbers and retry counts of all that a group delivers within a few seconds."""
    found = []
    with trio.move_on_after(_TIMEOUT):
        async with subscription as events:
            async for event in events:
                found.append((event.number, event.retry_count))
                if acks:
                    await events.ack(event)
    return repr(sorted(found, key=str))


async def handle(subscription):
    """The same for twelve events, of which 1 is parked, 2 retried once, 3 skipped, 4 always retried and 5 forgotten."""
    found = []
    async with subscription as events:
        async for event in events:
            found.append((event.number, event.retry_count))
            action = {1: NakAction.PARK, 3: NakAction.SKIP, 4: NakAction.RETRY}.get(event.number)
            if event.number == 2 and not event.retry_count:
                action = NakAction.RETRY
            if action is not None:
                await events.nak(event, action=action, message="no good")
            elif event.number != 5 or event.retry_count:
                await events.ack(event)
            if len(found) == 16:
                break
    return repr(sorted(found, key=str))


async def groups(found):
    return repr(sorted((group.stream, group.group) for group in await found))


async def projections(found):
    return repr(sorted(projection.name for projection in await found))


async def parked(links):
    """The numbers of parked events, with the reasons in the metadata of the links to them."""
    return repr([(event.number, json.loads(event.link.metadata)["reason"]) async for event in links if event.link])


async def both_enter(one, other):
    async with one, other:
        return True


async def delivered_until(subscription, end):
    async with subscription as events:
        await end
        async for _ in events:
            pass


async def share(connection, stream, group, attribute):
    """Return whether two consumers get events with the same value of an attribute."""
    found = [set(), set()]

    async def consume(values, task_status):
        async with connection.subscribe_persistent(stream, group, in_flight=3) as events:
            task_status.started()
            async for event in events:
                values.add(getattr(event, attribute))
                await events.ack(event)

    with trio.move_on_after(3):  # noqa: ASYNC912 - the tasks wait
        async with trio.open_nursery() as nursery:
            for values in found:
                await nursery.start(consume, values)
    return bool(found[0] & found[1])
