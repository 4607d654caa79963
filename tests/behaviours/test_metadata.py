"""Stream metadata and rights, by typed calls, against the node."""

from datetime import timedelta
from functools import partial

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import connected, read_numbers, take_until_caught_up
from tests.support.helpers import new_events
from tests.support.server import unique, wait_for_recreation
from trio_extreme import (
    ANY,
    END,
    NO_STREAM,
    AccessDenied,
    Acl,
    Credentials,
    DefaultAcl,
    MetadataUnreadable,
    NewEvent,
    StreamDeleted,
    StreamMetadata,
    StreamNotFound,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.embedded import User, open_node

JANE = Credentials("jane", "secret")
OPS = Credentials("ops", "changeit")


# --- limits


@pytest.mark.server
async def test_metadata_is_written_and_read(conn):
    await conn.append(unique("persona"), new_events(3))
    written = await conn.set_metadata(unique("persona"), StreamMetadata(max_count=2, custom={"owner": "Pera Perić"}))
    assert written.last == 0
    stored = await conn.get_metadata(unique("persona"))
    assert stored == StreamMetadata(max_count=2, custom={"owner": "Pera Perić"})
    assert stored.version == 0
    assert await read_numbers(conn, unique("persona")) == [1, 2]


async def test_missing_metadata_is_empty(conn):
    for stream in ("persona", "$ce-persona", "$all"):
        stored = await conn.get_metadata(stream)
        assert (stored, stored.version) == (StreamMetadata(), NO_STREAM)
    # Servers answer differently if the stream exists.
    await conn.append("persona", new_events(1))
    assert (await conn.get_metadata("persona")).version == NO_STREAM


@pytest.mark.server
async def test_metadata_can_be_set_before_the_first_event(conn):
    await conn.set_metadata(unique("persona"), StreamMetadata(max_count=2), expected=NO_STREAM)
    with pytest.raises(StreamNotFound):
        await read_numbers(conn, unique("persona"))
    await conn.append(unique("persona"), new_events(3), expected=NO_STREAM)
    assert await read_numbers(conn, unique("persona")) == [1, 2]


async def test_max_age_hides_old_events(autojump_clock):
    now = lambda: 1_700_000_000 + trio.current_time()  # noqa: E731 - shorter than what it stands for
    async with open_node(port=None, now=now) as node, open_connection(node.settings, connect=node.connect) as conn:
        await conn.set_metadata("persona", StreamMetadata(max_age=timedelta(minutes=1)))
        await conn.append("persona", new_events(2))
        await trio.sleep(40)
        await conn.append("persona", new_events(2))
        assert await read_numbers(conn, "persona") == [0, 1, 2, 3]
        await trio.sleep(40)
        assert await read_numbers(conn, "persona") == [2, 3]


# --- streams that were deleted


@pytest.mark.parametrize("had_metadata", [False, True])
@pytest.mark.server
async def test_metadata_of_a_hard_deleted_stream_raises(conn, had_metadata):
    await conn.append(unique("persona"), new_events(1))
    attempts = [conn.get_metadata, partial(conn.update_metadata, max_count=3)]
    if had_metadata:
        # Servers then accept a write without a read before it, until they restart.
        await conn.set_metadata(unique("persona"), StreamMetadata(max_count=2))
    else:
        attempts.append(lambda stream: conn.set_metadata(stream, StreamMetadata()))
    await conn.delete_stream(unique("persona"), expected=ANY, hard=True)
    for attempt in attempts:
        with pytest.raises(StreamDeleted) as info:
            await attempt(unique("persona"))
        assert info.value.stream == unique("persona")


@pytest.mark.server
async def test_a_soft_delete_drops_the_metadata(conn, version):
    await conn.append(unique("persona"), new_events(2))
    await conn.set_metadata(unique("persona"), StreamMetadata(max_count=2, custom={"owner": "Pera"}))
    await conn.delete_stream(unique("persona"), expected=ANY)
    stored = await conn.get_metadata(unique("persona"))
    assert stored == StreamMetadata(truncate_before=2**31 - 1 if version.startswith("3.") else 2**63 - 1)
    # New metadata brings the stream back. Its old events stay hidden.
    await conn.update_metadata(unique("persona"), truncate_before=None, max_count=5)
    await wait_for_recreation()
    stored = await conn.get_metadata(unique("persona"))
    assert (stored.max_count, stored.truncate_before) == (5, 2)
    assert await read_numbers(conn, unique("persona")) == []
    await conn.append(unique("persona"), new_events(1))
    assert await read_numbers(conn, unique("persona")) == [2]


# --- changes


@pytest.mark.server
async def test_an_update_keeps_the_other_fields(conn):
    await conn.set_metadata(
        unique("persona"), StreamMetadata(max_count=2, acl=Acl(write="jane"), custom={"owner": "Pera", "$later": [1.5]})
    )
    stored = await conn.update_metadata(
        unique("persona"), max_age=timedelta(days=1), custom={"owner": None, "team": "a"}
    )
    assert stored == StreamMetadata(
        max_count=2, max_age=timedelta(days=1), acl=Acl(write="jane"), custom={"$later": [1.5], "team": "a"}
    )
    assert stored.version == 1
    assert await conn.get_metadata(unique("persona")) == stored
    assert (await conn.update_metadata(unique("persona"), acl=None, max_count=None)).acl == Acl()


@pytest.mark.server
async def test_an_update_without_a_change_writes_nothing(conn):
    await conn.update_metadata(unique("persona"), max_count=10, custom={"flag": True})
    assert (await conn.update_metadata(unique("persona"), max_count=10)).version == 0
    assert (await conn.update_metadata(unique("persona"))).version == 0
    assert (await conn.update_metadata(unique("other"), max_count=None)).version == NO_STREAM
    # To Python they are equal, to others they are not.
    assert (await conn.update_metadata(unique("persona"), custom={"flag": 1})).version == 1


@pytest.mark.server
async def test_concurrent_updates_are_all_applied(conn):
    async def change(number):
        await conn.update_metadata(unique("persona"), custom={f"key-{number}": number})

    async with trio.open_nursery() as nursery:
        for number in range(12):
            nursery.start_soon(change, number)
    stored = await conn.get_metadata(unique("persona"))
    assert stored.custom == {f"key-{number}": number for number in range(12)}
    assert stored.version == 11


@pytest.mark.parametrize(
    ("event", "problem"),
    [
        (NewEvent("$metadata", b"not json", is_json=True), "no JSON: Expecting value"),
        (NewEvent.json("$metadata", {"$maxCount": "3", "owner": "Pera"}), "$maxCount must be an integer"),
        (NewEvent("$metadata", b'{"$maxCount":3}'), "its event is not marked as JSON"),
    ],
    ids=["no json", "a wrong type", "not marked"],
)
@pytest.mark.server
async def test_an_update_does_not_overwrite_unreadable_metadata(conn, event, problem):
    await conn.append(unique("persona"), new_events(5))
    await conn.append("$$" + unique("persona"), event)
    stored = await conn.get_metadata(unique("persona"))
    assert stored.problem.startswith(problem)
    # Servers ignore it too.
    assert await read_numbers(conn, unique("persona")) == [0, 1, 2, 3, 4]
    with pytest.raises(MetadataUnreadable) as info:
        await conn.update_metadata(unique("persona"), max_count=1)
    assert (info.value.stream, info.value.version, info.value.problem) == (unique("persona"), 0, stored.problem)
    assert (await conn.read_event("$$" + unique("persona"), END)).id == event.id
    # `set_metadata` can replace it.
    await conn.set_metadata(unique("persona"), StreamMetadata(max_count=1), expected=info.value.version)
    assert await read_numbers(conn, unique("persona")) == [4]


# --- rights


@pytest.fixture
async def admin(version, autojump_clock):
    """A connection as admin to a node with one stream and the user Jane."""
    users = {"jane": User("secret", ("staff",))}
    async with open_node(port=None, version=version, users=users) as node, connected(node) as conn:
        await conn.append("persona", new_events(1))
        yield conn


KEYS = {"read": "$r", "write": "$w", "read_metadata": "$mr", "write_metadata": "$mw", "delete": "$d"}


async def use(conn, right):
    """Do what this right allows, as Jane."""
    if right == "read":
        await conn.read_event(unique("persona"), END, credentials=JANE)
    elif right == "write":
        await conn.append(unique("persona"), new_events(1), credentials=JANE)
    elif right == "read_metadata":
        await conn.get_metadata(unique("persona"), credentials=JANE)
    elif right == "write_metadata":
        # It has all five permissions and a truncation, so the call reads nothing.
        complete = (await conn.get_metadata(unique("persona"))).replace(truncate_before=0)
        await conn.set_metadata(unique("persona"), complete, credentials=JANE)
    else:
        await conn.delete_stream(unique("persona"), expected=ANY, credentials=JANE)


@pytest.mark.parametrize("given", KEYS)
async def test_each_right_allows_only_its_operation(admin, given):
    await admin.set_metadata("persona", StreamMetadata(acl=Acl(**dict.fromkeys(KEYS, ()) | {given: "jane"})))
    for right, key in KEYS.items():
        if right != given:
            with pytest.raises(AccessDenied) as info:
                await use(admin, right)
            assert (info.value.stream, info.value.right) == ("persona", key)
    await use(admin, given)


@pytest.mark.parametrize("roles", ["jane", "staff", "$all", ["others", "staff"]])
async def test_a_right_is_given_to_users_and_groups(admin, roles):
    await admin.set_metadata("persona", StreamMetadata(acl=Acl(read=roles)))
    assert (await admin.read_event("persona", END, credentials=JANE)).number == 0
    if roles != "$all":
        with pytest.raises(AccessDenied):
            await admin.read_event("persona", END, credentials=OPS)
    # Members of $admins always may.
    assert (await admin.read_event("persona", END)).number == 0


async def test_a_revoked_right_ends_a_subscription_at_a_reconnect_or_an_event(version, autojump_clock):
    """Servers check rights when a subscription is opened, which happens in each session. 26.1 also does at events."""
    async with (
        open_node(port=None, version=version, users={"jane": User("secret")}) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        conn.subscribe("persona", credentials=JANE) as events,
        conn.subscribe_live("persona", credentials=JANE) as live,
    ):
        await conn.append("persona", new_events(1))
        await take_until_caught_up(events)
        # Over gRPC the call that pushes events is opened only now.
        await trio.testing.wait_all_tasks_blocked()
        await conn.set_metadata("persona", StreamMetadata(acl=Acl(read=())))
        await conn.append("persona", new_events(1))
        assert (await anext(live)).number == 0
        if version != "26.1":
            assert [(await anext(events)).number, (await anext(live)).number] == [1, 1]
            node.faults.kill_connections()
        for subscription in (events, live):
            with pytest.raises(AccessDenied):
                await anext(subscription)


async def test_the_default_acl_is_stored_and_enforced(admin):
    assert await admin.get_default_acl() == DefaultAcl()
    staff_writes = Acl(**dict.fromkeys(KEYS, "$all") | {"write": "staff"})
    acl = DefaultAcl(user_streams=staff_writes, system_streams=Acl(read=("$admins", "jane")))
    assert (await admin.set_default_acl(acl, expected=NO_STREAM)).last == 0
    stored = await admin.get_default_acl()
    assert (stored, stored.version) == (acl, 0)
    await admin.append("persona", new_events(1), credentials=JANE)
    with pytest.raises(AccessDenied, match=r"may not write to stream 'persona' \(the right \$w\)"):
        await admin.append("persona", new_events(1), credentials=OPS)
    # Jane can read system streams, and the log too. Rights that $settings leaves out are unchanged.
    assert (await admin.get_default_acl(credentials=JANE)) == acl
    assert [event async for event in admin.read_all(count=1, credentials=JANE)]
    with pytest.raises(AccessDenied):
        await admin.set_default_acl(acl.replace(custom={"a": 1}), credentials=JANE)
    with pytest.raises(WrongExpectedVersion):
        await admin.set_default_acl(DefaultAcl(), expected=NO_STREAM)
    await admin.set_default_acl(stored.replace(user_streams=Acl()), expected=stored.version)
    await admin.append("persona", new_events(1), credentials=OPS)


async def test_an_unreadable_default_acl_reports_its_problem(admin):
    await admin.append("$settings", NewEvent("$settings", b"no"))
    stored = await admin.get_default_acl()
    assert (stored.user_streams, stored.version) == (Acl(), 0)
    assert stored.problem


async def test_an_acl_can_open_the_log_to_other_users(admin):
    with pytest.raises(AccessDenied, match="by default only members of"):
        await admin.head(credentials=JANE)
    await admin.update_metadata("$all", acl=Acl(read="staff"))
    assert await admin.head(credentials=JANE)
    assert [event async for event in admin.read_all(count=1, credentials=JANE)]
    assert (await admin.get_metadata("$all")).acl == Acl(read="staff")
    with pytest.raises(AccessDenied) as info:
        await admin.get_metadata("$all", credentials=JANE)
    assert (info.value.stream, info.value.right) == ("$all", "$mr")
