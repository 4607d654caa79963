"""No write of metadata removes a permission or a truncation by omission."""

from functools import partial

import pytest
import trio

from tests.bridge.conftest import server, settings
from tests.support.apis import each_api
from tests.support.bridge_apis import in_face, opened
from tests.support.helpers import new_events
from trio_extreme import (
    ANY,
    STREAM_EXISTS,
    AccessDenied,
    Acl,
    Credentials,
    DefaultAcl,
    FrameTooLarge,
    InvalidArgument,
    StreamMetadata,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.embedded import User, open_cluster, open_node

__all__ = ["server", "settings"]

pytestmark = pytest.mark.versions("4.1.1", "26.1")

OPS = Credentials("ops", "changeit")
BOTH = Acl(read="hr", delete="staff")
CLOSED = Acl(read="services", write="services", read_metadata="services", write_metadata=(), delete=())


@each_api
@in_face
async def test_a_limit_neither_opens_a_stream_nor_uncovers_deleted_events(face, settings):
    async with opened(face, settings) as conn:
        await face.do(conn.append("s", new_events(3)))
        await face.do(conn.update_metadata("s", acl=BOTH, truncate_before=2, custom={"a": 1}))
        await face.do(conn.set_metadata("s", StreamMetadata(max_count=9)))
        assert await face.do(conn.get_metadata("s")) == StreamMetadata(max_count=9, acl=BOTH, truncate_before=2)
        with pytest.raises(AccessDenied):
            await face.do(conn.read_event("s", 2, credentials=OPS))


@each_api
@in_face
async def test_granting_one_permission_raises_and_the_remedy_removes_the_others(face, settings):
    one = Acl(write="payroll")
    async with opened(face, settings) as conn:
        await face.do(conn.update_metadata("s", acl=BOTH))
        for change in (
            partial(conn.update_metadata, acl=one),
            partial(conn.set_metadata, metadata=StreamMetadata(acl=one)),
        ):
            with pytest.raises(InvalidArgument, match=r"omits the stored read=\('hr',\), delete=\('staff',\)"):
                await face.do(change("s"))
        stored = await face.do(conn.get_metadata("s"))
        assert (stored.acl, stored.version) == (BOTH, 0)
        await face.do(conn.set_metadata("s", stored.replace(acl=one)))
        assert (await face.do(conn.get_metadata("s"))).acl == one


@each_api
@in_face
async def test_a_default_acl_opens_nothing_by_omission(face, settings):
    async with opened(face, settings) as conn:
        with pytest.raises(InvalidArgument, match="would leave delete, read_metadata, write_metadata to everybody"):
            await face.do(conn.set_default_acl(DefaultAcl(user_streams=Acl(read="services", write="services"))))
        await face.do(conn.set_default_acl(DefaultAcl(user_streams=CLOSED)))
        await face.do(conn.set_default_acl(DefaultAcl(system_streams=Acl(read="monitors"))))
        with pytest.raises(InvalidArgument, match=r"system_streams: .* omits the stored read="):
            await face.do(conn.set_default_acl(DefaultAcl(system_streams=Acl(write="monitors"))))
        with pytest.raises(InvalidArgument, match=r"DefaultAcl\(user_streams=None, system_streams=None\)"):
            await face.do(conn.set_default_acl(DefaultAcl()))
        both = DefaultAcl(user_streams=CLOSED, system_streams=Acl(read="monitors"))
        assert await face.do(conn.get_default_acl()) == both
        await face.do(conn.set_default_acl(DefaultAcl(user_streams=None, system_streams=None)))
        assert await face.do(conn.get_default_acl()) == DefaultAcl()


@pytest.mark.parametrize(
    ("change", "acl", "truncate_before"),
    [
        (lambda old: old.replace(acl=None), Acl(), 1),
        (lambda old: old.replace(acl=Acl()), Acl(), 1),
        (lambda old: old.replace(acl=old.acl.replace(delete=None)).replace(max_count=3), Acl(read="hr"), 1),
        (lambda old: old.replace(truncate_before=None).replace(max_count=3), BOTH, None),
        (lambda old: old.replace(acl=None).replace(acl=CLOSED), CLOSED, 1),
        (lambda _: StreamMetadata(acl=None), Acl(), 1),
        (lambda _: StreamMetadata(truncate_before=0), BOTH, 0),
        (lambda _: StreamMetadata().replace(max_count=3), BOTH, 1),
    ],
)
async def test_only_what_a_program_removes_is_removed(conn, change, acl, truncate_before):
    old = await conn.update_metadata("s", acl=BOTH, truncate_before=1)
    await conn.set_metadata("s", change(old), expected=old.version)
    stored = await conn.get_metadata("s")
    assert (stored.acl, stored.truncate_before) == (acl, truncate_before)


async def test_no_permission_can_be_taken_out_of_the_default_acl_for_user_streams(conn):
    await conn.set_default_acl(DefaultAcl(user_streams=CLOSED))
    stored = await conn.get_default_acl()
    with pytest.raises(InvalidArgument, match="would leave delete to everybody"):
        await conn.set_default_acl(stored.replace(user_streams=CLOSED.replace(delete=None)))


async def test_metadata_from_another_stream_or_an_earlier_time_removes_nothing(conn):
    await conn.update_metadata("s", acl=CLOSED)
    earlier = await conn.update_metadata("s", acl=None, truncate_before=None)
    await conn.update_metadata("other", max_count=1)
    await conn.update_metadata("other", max_count=2)
    other = await conn.update_metadata("other", max_count=3)
    stored = await conn.update_metadata("s", acl=BOTH, truncate_before=1)
    assert other.version == stored.version
    for given in other, earlier.replace(max_count=3):
        await conn.set_metadata("s", given)
        assert await conn.get_metadata("s") == stored.replace(max_count=3)


async def test_a_soft_deleted_stream_comes_back_empty(conn):
    await conn.append("s", new_events(2))
    await conn.delete_stream("s", expected=ANY)
    await conn.set_metadata("s", StreamMetadata(max_count=9))
    await trio.sleep(1)
    await conn.set_metadata("s", StreamMetadata(max_count=8))
    await conn.append("s", new_events(1))
    assert [event.number async for event in conn.read_stream("s")] == [2]


async def test_an_unexpected_version_changes_nothing(conn):
    with pytest.raises(WrongExpectedVersion):
        await conn.set_metadata("s", StreamMetadata(max_count=1), expected=STREAM_EXISTS)
    for count in 1, 2:
        await conn.set_metadata("s", StreamMetadata(max_count=count))
    for expected in 0, 2:
        with pytest.raises(WrongExpectedVersion) as caught:
            await conn.set_metadata("s", StreamMetadata(max_count=9), expected=expected)
        assert (caught.value.expected, caught.value.actual) == (expected, 1)
    assert (await conn.set_metadata("s", StreamMetadata(), expected=STREAM_EXISTS)).last == 2


async def test_a_user_who_cannot_read_the_metadata_is_told_what_to_grant(version, autojump_clock):
    write = {"metadata": StreamMetadata(max_count=1), "credentials": Credentials("jane", "secret")}
    async with (
        open_node(port=None, version=version, users={"jane": User("secret")}) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.update_metadata("s", acl=Acl(read_metadata=()))
        with pytest.raises(AccessDenied, match="grant read_metadata"):
            await conn.set_metadata("s", **write)
        await conn.update_metadata("s", acl=Acl(read_metadata="jane"))
        assert (await conn.set_metadata("s", **write)).last == 2


async def test_changes_keep_the_call_order_even_if_later_ones_take_all_room(node):
    async with open_connection(node.settings.replace(max_in_flight=2), connect=node.connect) as conn:
        node.faults.delay(0.1)
        calls = [
            partial(conn.append, "s", new_events(1)),
            partial(conn.set_metadata, "s", StreamMetadata(max_count=1)),
            partial(conn.update_metadata, "s", max_count=2),
            *[partial(conn.append, "s", new_events(1)) for _ in range(3)],
            partial(conn.set_metadata, "s", StreamMetadata(max_count=3)),
        ]
        async with trio.open_nursery() as nursery:
            for call in calls:
                nursery.start_soon(call)
                await trio.sleep(0.001)
        log = [event async for event in conn.read_all() if event.stream in ("s", "$$s")]
    assert [event.stream for event in log] == ["s", "$$s", "$$s", "s", "s", "s", "$$s"]
    assert [event.json()["$maxCount"] for event in log if event.stream == "$$s"] == [1, 2, 3]


async def test_a_cancelled_change_lets_later_ones_go_on(node, conn):
    node.faults.delay(1)
    for seconds in 0.5, 1.5:
        with trio.move_on_after(seconds):
            await conn.set_metadata("s", StreamMetadata(max_count=1))
    assert (await conn.append("s", new_events(1))).last == 0


async def test_forty_clients_change_one_stream_at_once(node, conn):
    async def change(number):
        async with open_connection(node.settings, connect=node.connect) as own:
            await trio.sleep_until(10)
            await own.update_metadata("s", custom={str(number): number})

    node.faults.delay(0.01)
    async with trio.open_nursery() as nursery:
        for number in range(40):
            nursery.start_soon(change, number)
    assert len((await conn.get_metadata("s")).custom) == 40


async def test_metadata_that_is_too_large_for_a_frame_is_not_sent(node):
    async with open_connection(node.settings.replace(max_frame_size=1024), connect=node.connect) as conn:
        with pytest.raises(FrameTooLarge):
            await conn.set_metadata("s", StreamMetadata(custom={"a": "x" * 2000}))
        assert (await conn.set_metadata("s", StreamMetadata())).last == 0


async def test_a_follower_that_lags_neither_refuses_the_right_version_nor_loses_the_acl(version, autojump_clock):
    async with open_cluster(port=None, version=version) as cluster:
        leader = await cluster.wait_for_master()
        follower = next(node for node in cluster.nodes if node is not leader)
        async with (
            open_connection(leader.settings, connect=cluster.connect) as direct,
            open_connection(follower.settings.replace(mode="read"), connect=cluster.connect) as conn,
        ):
            cluster.lag(follower, 1)
            for stream, expected in ("a", 0), ("b", ANY):
                await direct.update_metadata(stream, acl=BOTH)
                assert await conn.get_metadata(stream) == StreamMetadata()
                await conn.set_metadata(stream, StreamMetadata(max_count=1), expected=expected)
                assert await direct.get_metadata(stream) == StreamMetadata(max_count=1, acl=BOTH)
