"""`Handlers` with `EventTypes`: older names, and types that an old replica does not know."""

from dataclasses import dataclass

import pytest

from tests.support.listening import listen, run_for
from tests.support.server import unique
from trio_extreme import (
    ALL,
    START,
    EventTypes,
    GroupListener,
    Handlers,
    InvalidArgument,
    MemoryCheckpoints,
    NewEvent,
    PersistentSettings,
    UnknownEventType,
)


@dataclass
class Lent:
    member: str


@dataclass
class LentV2:
    name: str


@dataclass
class Returned:
    pass


@pytest.fixture(params=["4.1.1", "26.1"])
def version(request):
    return request.param


def old_types():
    return EventTypes(Lent, Returned, ignore=["Noted"])


def new_types():
    types = EventTypes(Returned, ignore=["Noted"])
    types.add(LentV2, name="Lent.v2", older={"Lent": lambda old: {"name": old["member"]}})
    return types


def replica(types, cls, **options):
    """Return handlers for one class, and the list of the bodies that they get."""
    handlers, bodies = Handlers(types, **options), []

    @handlers.on(cls)
    async def note(event):
        bodies.append(event.body)

    return handlers, bodies


@pytest.fixture
async def loans(conn):
    events = [NewEvent.of(Lent("ana")), NewEvent("Noted"), NewEvent.of(Returned()), new_types().encode(LentV2("ben"))]
    await conn.append(unique("loans"), events)


@pytest.mark.server
async def test_an_unknown_type_is_skipped_on_request(conn, loans):
    handlers, bodies = replica(old_types(), Lent, strict=False)
    listener = listen(conn, handlers, unique("loans"))
    await run_for(listener)
    assert (bodies, listener.status.last_error) == ([Lent("ana")], None)


@pytest.mark.parametrize("batch", [None, 10])
@pytest.mark.server
async def test_a_strict_old_replica_leaves_a_new_version_to_a_new_one(conn, loans, batch):
    store = MemoryCheckpoints()
    (old, seen_by_old), (new, seen_by_new) = replica(old_types(), Lent), replica(new_types(), LentV2)
    with pytest.raises(UnknownEventType, match=f"event 3 of stream '{unique('loans')}'"):
        await listen(conn, old, unique("loans"), checkpoints=store, batch=batch).run()
    await run_for(listen(conn, new, unique("loans"), checkpoints=store))
    assert (seen_by_old, seen_by_new) == ([Lent("ana")], [LentV2("ben")])


async def test_strict_handlers_pass_what_is_known_named_or_of_the_system(conn, loans):
    handlers, bodies = replica(new_types(), LentV2)
    others = []

    @handlers.on("Named")
    @handlers.otherwise
    async def note(event):
        others.append(event.type)

    await conn.append("loans", NewEvent("Named"))
    await conn.update_metadata("loans", max_count=100)
    await run_for(listen(conn, handlers, ALL))
    assert bodies == [LentV2("ana"), LentV2("ben")]
    assert others[-4:] == ["Noted", "Returned", "Named", "$metadata"]


@pytest.mark.server
async def test_a_group_stops_at_an_unknown_type_and_upgrades_an_old_one(conn, loans):
    await conn.append(unique("loans"), NewEvent("Lent.v3"))
    await conn.create_persistent(unique("loans"), "group", PersistentSettings(start_from=START))
    handlers, bodies = replica(new_types(), LentV2, strict=True)
    with pytest.raises(UnknownEventType, match=r"Lent\.v3"):
        await run_for(GroupListener(conn, unique("loans"), "group", handlers), 5)
    assert bodies == [LentV2("ana"), LentV2("ben")]
    parked = f"$persistentsubscription-{unique('loans')}::group-parked"
    assert [event.type async for event in conn.read_stream(parked, missing_ok=True)] == []


@pytest.mark.parametrize(
    ("call", "complaint"),
    [
        (lambda: Handlers(strict=True), "strict=True needs to know all event types"),
        (lambda: Handlers([Lent]), "types must be an EventTypes"),
        (lambda: Handlers(old_types()).on(LentV2), "LentV2 is not among the classes"),
        (lambda: Handlers(old_types()).on(Lent, type="lent"), "the EventTypes have the names"),
        (lambda: Handlers(old_types()).on(), "name at least one event type"),
        (lambda: Handlers(old_types()).on(Lent("ana")), "types must be names or classes"),
        (lambda: replica(new_types(), LentV2)[0].on("Lent"), "'Lent' has a handler already"),
    ],
)
def test_a_mistake_is_refused(call, complaint):
    with pytest.raises(InvalidArgument, match=complaint):
        call()
