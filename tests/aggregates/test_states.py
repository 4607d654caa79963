"""How states are made and copied: with a `decode` of the user's, with one copy or none, and in the cache."""

import json
from collections import defaultdict
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from tests.support.accounts import TYPES, Deposited, Withdrawn, accounts_on, changes_in, deposit, warnings_in
from trio_extreme import (
    Aggregates,
    EventTypes,
    Handlers,
    NewEvent,
    OperationTimedOut,
    UnknownEventType,
    UnreadableEvent,
    open_connection,
)
from trio_extreme.aggregates.copies import deep_copy
from trio_extreme.embedded import open_node
from trio_extreme.testing import recorded

pytestmark = pytest.mark.versions("4.1.1")


@dataclass
class Signed:
    by: str = ""
    at: datetime | None = None
    number: int = -1


class Stamping(EventTypes):
    def decode(self, event):
        super().decode(event)
        return Signed(json.loads(event.metadata)["by"], event.created, event.number)


def signatures_on(conn, **options):
    return Aggregates(conn, Stamping(Signed), initial=list, evolve=lambda state, event: [*state, event], **options)


async def test_with_a_decode_of_the_users_a_command_returns_the_state_of_load(options, autojump_clock):
    then = datetime(2020, 1, 2, tzinfo=UTC)
    async with (
        open_node(port=None, now=then.timestamp) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        signatures = signatures_on(conn, **options)
        for number in range(2):
            result = await signatures.decide("a", lambda _: [Signed()], metadata={"by": "ana"})
            assert result.events == (Signed("ana", then, number),)
            assert (result.state, result.number) == await signatures.load("a")


async def test_an_event_that_the_users_decode_fails_at_is_not_stored(conn):
    with pytest.raises(KeyError):
        await signatures_on(conn).decide("a", lambda _: [Signed()], metadata={})
    assert await conn.last_number("a") is None


async def test_a_command_succeeds_with_the_local_time_if_its_events_cannot_be_read_back(conn, monkeypatch):
    def fail(*_, **__):
        raise OperationTimedOut

    def function(_):
        monkeypatch.setattr(conn, "read_stream", fail)
        return [Signed()]

    (signed,) = (await signatures_on(conn).decide("a", function, metadata={"by": "ana"})).state
    assert (signed.by, signed.number) == ("ana", 0)
    assert abs(signed.at - datetime.now(UTC)).total_seconds() < 600


class Patterns(EventTypes):
    def decode(self, event):
        if event.type.startswith(("Deposited.", "$")):
            return event.parse(Deposited)
        body = super().decode(event)
        if isinstance(body, Deposited) and body.amount <= 0:
            return Withdrawn(-body.amount) if body.amount else None
        return body


@pytest.mark.parametrize("strict", [False, True])
async def test_handlers_choose_the_function_by_what_the_users_decode_returns(strict):
    handlers, got = Handlers(Patterns(Deposited, Withdrawn), strict=strict), []

    @handlers.on(Deposited)
    async def deposited(event):
        got.append(event.body.amount)

    @handlers.on(Withdrawn)
    async def withdrawn(event):
        got.append(f"out {event.body.amount}")

    @handlers.otherwise
    async def other(event):
        got.append(event.type)

    for name, amount in [("Deposited", 1), ("Deposited.eu", 2), ("Deposited", -3), ("Deposited", 0), ("$metadata", 4)]:
        await handlers(recorded(name, {"amount": amount}))
    assert got == [1, 2, "out 3", "Deposited", "$metadata"]
    if strict:
        with pytest.raises(UnknownEventType):
            await handlers(recorded("Lost"))
    else:
        await handlers(recorded("Lost"))
        assert got[-1] == "Lost"


class Versioned(EventTypes):
    """Needs metadata that the events of other programs lack."""

    def decode(self, event):
        json.loads(event.metadata)
        return event.parse(Checked) if event.type.startswith("Checked.") else super().decode(event)


class VersionedWithPatterns(Versioned):
    def __contains__(self, name):
        return name.startswith(("Checked.", "Legacy.")) or super().__contains__(name)


@dataclass
class Checked:
    amount: int

    def __post_init__(self):
        if self.amount < 0:
            raise ArithmeticError


def handlers_for(types, got, *, strict=False):
    handlers = Handlers(types, strict=strict)

    @handlers.on(Checked)
    async def checked(event):
        got.append(event.body.amount)

    @handlers.otherwise
    async def other(event):
        got.append(event.type)

    return handlers


@pytest.mark.parametrize(
    ("cls", "event", "error"),
    [
        (Versioned, recorded("Viewed"), json.JSONDecodeError),
        (Versioned, recorded("Checked", {"amount": 1}), json.JSONDecodeError),
        (VersionedWithPatterns, recorded("Checked.eu", {"amount": 1}), json.JSONDecodeError),
        (Versioned, recorded("Checked.eu", {}, metadata={}), UnreadableEvent),
        (Versioned, recorded("Checked.eu", {"amount": -1}, metadata={}), ArithmeticError),
    ],
)
async def test_each_error_of_the_users_decode_is_raised(cls, event, error):
    with pytest.raises(error):
        await handlers_for(cls(Checked), [])(event)


@pytest.mark.parametrize("strict", [False, True])
async def test_a_type_that_an_overridden_contains_knows_reaches_the_handler_of_its_class(strict):
    handlers = handlers_for(VersionedWithPatterns(Checked), got := [], strict=strict)
    await handlers([recorded("Checked.eu", {"amount": 1}, metadata={}), recorded("Legacy.Paid", {}, metadata={})])
    assert got == [1, "Legacy.Paid"]


async def test_conflicts_make_a_command_read_a_large_state_again_only_once(conn):
    def evolve(seats, event):
        applied.append(event)
        return seats | {event.amount: event}

    async def reserve(seats):
        if len(seats) < 155:
            await conn.append("a", NewEvent.of(Deposited(len(seats))))
        return [Deposited(-1)]

    applied = []
    await conn.append("a", [NewEvent.of(Deposited(number)) for number in range(150)])
    result = await accounts_on(conn, initial=dict, evolve=evolve).decide("a", reserve)
    assert (result.number, sorted(result.state)) == (155, list(range(-1, 155)))
    assert applied.count(Deposited(0)) == 2


class Copied:
    """Counts the copies of a state."""

    count = 0

    def __deepcopy__(self, _):
        self.count += 1
        return self


@pytest.mark.parametrize(("cache_size", "copies"), [(0, 1), (1000, 2)])
async def test_a_large_state_is_copied_once_without_a_cache_and_never_shared(conn, cache_size, copies):
    copied, seen = Copied(), []

    def evolve(state, event):
        state.append([event.amount, copied][: 1 if state else 2])
        return state

    async def careless(state):
        seen.append(len(state))
        state[0][0] = state.pop()
        if len(seen) == 2:
            await conn.append("a", TYPES.encode(Deposited(3)))
        return [Deposited(2)]

    await conn.append("a", [TYPES.encode(Deposited(1)) for _ in range(110)])
    accounts = accounts_on(conn, initial=list, evolve=evolve, cache_size=cache_size)
    await accounts.decide("a", careless)
    assert copied.count == copies
    result = await accounts.decide("a", careless)
    assert ([each[0] for each in result.state], result.number) == (await changes_in(conn), 112)
    assert seen == [110, 111, 112]


async def test_an_immutable_state_is_never_copied(conn):
    copied = Copied()
    options = {"initial": lambda: (copied,), "evolve": lambda state, event: (*state, event.amount)}
    accounts = accounts_on(conn, **options, cache_size=100, immutable=True)
    for amount in (1, 2):
        result = await accounts.decide("a", deposit(amount))
    assert result.state == (await accounts.load("a"))[0] == (copied, 1, 2)
    assert copied.count == 0


@dataclass
class Node:
    price: Decimal
    more: list = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Slotted:
    node: Node


@dataclass
class Shared:
    def __deepcopy__(self, _):
        return self


def test_the_fast_copy_equals_a_deep_copy_and_keeps_what_is_shared():
    node, shared = Node(Decimal(1)), Shared()
    state = {
        "list": [node, Slotted(node), (node,), shared],
        "set": {1, 2},
        "pair": (1, 2),
        "others": defaultdict(list, a=[node]),
    }
    copy = deep_copy(state, {})
    assert copy == deepcopy(state)
    first, slotted, (last,), same = copy["list"]
    assert first is slotted.node is last is copy["others"]["a"][0] is not node
    assert (same is shared, first.more is node.more, copy["set"] is state["set"]) == (True, False, False)
    node.more.append(node)
    cycle = deep_copy(node, {})
    assert cycle.more[0] is cycle is not node


async def test_a_stream_that_is_too_long_for_the_cache_is_logged_once(conn, caplog):
    accounts = accounts_on(conn, cache_size=3)
    for stream, length in {"fits": 3, "long": 4, "longer": 5}.items():
        await conn.append(stream, [NewEvent("Noted") for _ in range(length)])
        await accounts.load(stream)
        await accounts_on(conn).load(stream)
    (warning,) = warnings_in(caplog)
    assert "stream 'long' has 4 events, more than cache_size=3" in warning


async def test_each_cached_stream_counts_as_seven_more_events(conn):
    read = []
    accounts = accounts_on(conn, evolve=lambda _, event: read.append(event.amount), cache_size=3 * (1 + 7) - 1)
    for number in range(3):
        await conn.append(str(number), TYPES.encode(Deposited(number)))
    for stream in "012120":
        await accounts.load(stream)
    assert read == [0, 1, 2, 0]
