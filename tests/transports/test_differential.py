"""Random calls by two clients have the same results and errors over TCP and over gRPC.

Each seed is played twice, on two nodes of a version that has both protocols. A step draws its arguments from its own
random numbers and from earlier results, so the first difference is the cause of all later ones.

Known differences are left out, and docs/reference/compatibility.md has the same list:

- `StreamNotFound.last_number`.
- Where the next event will be. So the values of `head()` differ, but not what is read from them.
- New events below a `truncate_before` that was set in advance. Only over TCP can `subscribe` omit them.

In turn, TCP has no `WrongExpectedVersion.actual` for a delete, and keeps the order of appends only for admins.
"""

from contextlib import AsyncExitStack
from dataclasses import fields, is_dataclass
from functools import partial
from random import Random
from uuid import UUID

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

import trio_extreme as te
from tests.support.helpers import assert_nothing_left
from trio_extreme.embedded import User, open_node

STREAMS = ["a-1", "a-2", "b-1", "Perić"]
PUBLIC = STREAMS[:2]
"""Everybody may always read these, and links lead only to them."""
STEPS = 60


class Play:
    """The steps. Each returns something that can be compared, or raises an error of the library."""

    def __init__(self, node, clients):
        self.node = node
        self.clients = clients
        self.admin = clients[0]
        self.positions = []
        self.heads = []
        self.last_numbers = {}
        self.streams = list(STREAMS)

    async def step(self, seed):
        self.random = random = Random(seed)
        (name,) = random.choices(list(WEIGHTS), list(WEIGHTS.values()))
        conn, stream = random.choice(self.clients), random.choice(self.streams)
        self.arguments = {}
        outcome = await attempt(partial(getattr(self, name), conn, stream))
        # Projections and groups catch up, and sometimes old calls expire.
        await trio.sleep(random.choice([0.01] * 16 + [3, 3, 3, 15]))
        return name, "admin" if conn is self.admin else "ann", stream, self.arguments, outcome

    def draw(self, **choices):
        """Choose a value for each argument, and keep it for the report."""
        drawn = {name: self.random.choice(values) for name, values in choices.items()}
        self.arguments |= {name: self.label(value) for name, value in drawn.items()}
        return drawn

    def label(self, value):
        return "a head" if isinstance(value, te.Position) and any(value is head for head in self.heads) else value

    def events(self, counts=(1, 1, 2, 5, 30, 0)):
        random = self.random
        return [
            te.NewEvent(
                random.choice(["Opened", "Closed", "Größe"]),
                b'"%s"' % (b"x" * random.choice([0, 10, 10, 10, 5000])),
                metadata=random.choice([b"", b"{}"]),
                is_json=random.random() < 0.5,
                id=UUID(int=random.getrandbits(128)),
            )
            for _ in range(self.draw(events=counts)["events"])
        ]

    def expectations(self, stream):
        return [te.ANY] * 4 + [self.last_numbers.get(stream, te.NO_STREAM)] * 3 + [te.NO_STREAM, 0, 3]

    def places(self):
        return self.positions[-3:] + self.positions[:2] + self.heads[-2:]

    # --- changes

    async def append(self, conn, stream):
        expected = self.draw(expected=[*self.expectations(stream), te.STREAM_EXISTS])
        result = await conn.append(stream, self.events(), **expected)
        self.last_numbers[stream] = result.last
        return result

    async def append_twice(self, conn, stream):
        append = partial(conn.append, stream, self.events([1, 3]), **self.draw(expected=self.expectations(stream)))
        return await append(), (await append()).last

    async def link(self, conn, stream):
        target = await self.admin.read_event(self.draw(target=PUBLIC)["target"], te.END, resolve_links=False)
        if target.type == "$>":
            return None
        return await conn.append(stream, te.NewEvent.link(target, id=UUID(int=self.random.getrandbits(128))))

    async def delete(self, conn, stream):
        options = self.draw(expected=self.expectations(stream), hard=[False, False, False, True])
        try:
            result = await conn.delete_stream(stream, **options)
        except te.WrongExpectedVersion as error:
            return "WrongExpectedVersion", error.stream, error.expected
        if options["hard"]:
            self.streams.append(f"a-{len(self.streams)}")
        return result

    async def limit(self, conn, stream):
        end = (await self.admin.last_number(stream) or 0) + 1
        truncations = [None] if end == 1 else [None, end // 2, end]
        return await conn.update_metadata(stream, **self.draw(max_count=[None, 2, 20], truncate_before=truncations))

    async def change_rights(self, _conn, stream):
        roles = [["$all"], ["$all"], ["$admins"]]
        acl = te.Acl(
            **self.draw(read=roles[:1] if stream in PUBLIC else roles, write=roles, delete=roles, read_metadata=roles)
        )
        return await self.admin.update_metadata(stream, acl=acl)

    async def change_at_once(self, conn, stream):
        """Begin several changes of one stream in order, without waiting for any."""
        changes = [partial(conn.append, stream, self.events([1, 2])) for _ in range(3 if conn is self.admin else 2)]
        place = self.random.randrange(4) if conn is self.admin else 1
        changes.insert(place, partial(conn.delete_stream, stream, expected=te.ANY))
        numbers, outcomes = iter(range(len(changes))), {}

        async def change():
            number = next(numbers)
            outcomes[number] = await attempt(changes[number])

        async with trio.open_nursery() as nursery:
            for _ in changes:
                nursery.start_soon(change)
        return [outcomes[number] for number in sorted(outcomes)]

    async def change_group(self, conn, stream):
        settings = te.PersistentSettings(start_from=0)
        calls = {
            "create": partial(conn.create_persistent, stream, "g", settings),
            "ensure": partial(conn.ensure_persistent, stream, "g", settings, update=True),
            "update": partial(conn.update_persistent, stream, "g", settings),
            "delete": partial(conn.delete_persistent, stream, "g"),
        }
        return await calls[self.draw(change=list(calls))["change"]]()

    # --- cancelling

    async def cancel_delete_before_it_is_sent(self, conn, stream):
        with trio.CancelScope() as scope:
            scope.cancel()
            await conn.delete_stream(stream, expected=te.ANY, hard=True)
        return await conn.last_number(stream)

    async def cancel_append_and_repeat_it(self, conn, stream):
        last = await self.admin.last_number(stream)
        append = partial(conn.append, stream, self.events([1, 3]), expected=te.NO_STREAM if last is None else last)
        with self.node.faults.delay(0.2), trio.move_on_after(0.1):
            await append()
        await wait_all_tasks_blocked()
        return (await append()).last

    async def cancel_read_and_go_on(self, conn, stream):
        reader, events = conn.read_stream(stream, **self.draw(page_size=[3, None])), []
        with self.node.faults.delay(0.2), trio.move_on_after(self.draw(seconds=[0.1, 0.3, 0.5])["seconds"]):
            async for event in reader:
                events.append(event)  # noqa: PERF401 - they must outlast the cancellation
        return events + [event async for event in reader]

    # --- reading

    async def read_event(self, conn, stream):
        return await conn.read_event(stream, **self.draw(number=[te.START, te.END, 1, 7, 999], resolve_links=BOTH))

    async def last_number(self, conn, stream):
        return await conn.last_number(stream)

    async def get_metadata(self, conn, stream):
        return await conn.get_metadata(stream)

    async def read_stream(self, conn, stream):
        options = self.draw(start=[None, None, 0, 4, 10, 999], backwards=BOTH, resolve_links=BOTH, missing_ok=BOTH)
        reader = conn.read_stream(stream, **options, **self.draw(count=[None, None, 1, 10], page_size=[None, 1, 4]))
        events = await self.take(reader)
        self.last_numbers[stream] = reader.last_number
        return events, reader.last_number

    async def read_all(self, conn, _stream):
        options = self.draw(start=[None, *self.places()], backwards=BOTH, resolve_links=BOTH, filter=FILTERS)
        events = await self.take(conn.read_all(**options, **self.draw(count=[None, 1, 10], page_size=[None, 7])))
        self.positions += [event.position for event in events[-1:]]
        return events

    async def head(self, conn, _stream):
        head = await conn.head()
        self.heads.append(head)
        return [position < head for position in self.positions]

    async def take(self, reader):
        """Read all events or only a few, and then close the reader or just leave it."""
        drawn = self.draw(most=[None, None, 1, 5], is_closed=BOTH)
        events = []
        async with AsyncExitStack() as stack:
            if drawn["is_closed"]:
                await stack.enter_async_context(reader)
            async for event in reader:
                events.append(event)
                if len(events) == drawn["most"]:
                    break
        return events

    # --- subscribing

    async def subscribe(self, conn, stream):
        options = self.draw(after=[None, None, 0, 3], resolve_links=BOTH, page_size=[None, 4])
        if options["after"] is None:
            options |= self.draw(start=[te.START, te.END, 2])
        return await self.follow(conn.subscribe(stream, **options), stream)

    async def subscribe_all(self, conn, stream):
        where = self.random.choice([{"start": [te.START, te.END, *self.places()]}, {"after": [None, *self.places()]}])
        return await self.follow(conn.subscribe_all(**self.draw(**where, filter=FILTERS)), stream)

    async def subscribe_live(self, conn, stream):
        return await self.follow(conn.subscribe_live(stream, **self.draw(resolve_links=BOTH)), stream)

    async def consume(self, conn, stream):
        return await self.follow(conn.subscribe_persistent(stream, "g"), stream)

    async def follow(self, subscription, stream):
        """Return the stored events and some new ones."""
        new, events = self.events([1, 3]), []

        async def collect():
            with trio.move_on_after(2):
                async for event in subscription:
                    events.append(event)
                    if isinstance(event, te.PersistentEvent):
                        await subscription.ack(event)

        async with subscription:
            await collect()
            await attempt(partial(self.admin.append, stream, new))
            await collect()
        return events


BOTH = [False, True]
FILTERS = [None, None, te.Filter.by_type("Opened"), te.Filter.by_stream("a-"), te.Filter.exclude_system()]
WEIGHTS = {
    "append": 12,
    "append_twice": 1,
    "link": 2,
    "delete": 2,
    "limit": 2,
    "change_rights": 2,
    "change_at_once": 1,
    "change_group": 3,
    "cancel_delete_before_it_is_sent": 1,
    "cancel_append_and_repeat_it": 1,
    "cancel_read_and_go_on": 2,
    "read_event": 3,
    "last_number": 2,
    "get_metadata": 1,
    "read_stream": 10,
    "read_all": 5,
    "head": 2,
    "subscribe": 2,
    "subscribe_all": 2,
    "subscribe_live": 1,
    "consume": 2,
}


async def attempt(call):
    try:
        return describe(await call())
    except te.TrioExtremeError as error:
        return type(error).__name__, {name: value for name, value in vars(error).items() if name != "last_number"}


def describe(value):
    """Return what a program can see of a result."""
    if isinstance(value, list | tuple):
        return [describe(item) for item in value]
    if isinstance(value, te.RecordedEvent):
        seen = [value.stream, value.number, value.type, value.is_json, len(value.data), value.metadata]
        # The ids of metadata and of the node's own events are random.
        seen.append(None if "$" in value.stream + value.type else value.id)
        if isinstance(value, te.Event):
            seen += [value.resolved, describe(value.link), value.checkpoint]
        if isinstance(value, te.PushedEvent):
            seen.append(value.position)
        return seen
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    return value


async def play(seed, *, grpc):
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(open_node(port=None, version="23.10", users={"ann": User("secret")}))
        settings = node.settings.replace(grpc=True, port=node.http_port) if grpc else node.settings
        clients = [
            await stack.enter_async_context(te.open_connection(each, connect=node.connect))
            for each in (settings, settings.replace(username="ann", password="secret"))
        ]
        steps = Play(node, clients)
        outcomes = [await steps.step(f"{seed}/{number}") for number in range(STEPS)]
        outcomes.append(describe([event async for event in clients[0].read_all()]))
        for conn in clients:
            assert conn.statistics().reconnects == 0
            assert_nothing_left(conn)
        return outcomes


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30))])
@pytest.mark.slow
async def test_both_protocols_give_the_same_results(seed, autojump_clock):
    over_tcp, over_grpc = await play(seed, grpc=False), await play(seed, grpc=True)
    for number, (expected, outcome) in enumerate(zip(over_tcp, over_grpc, strict=True)):
        assert outcome == expected, f"step {number}"
