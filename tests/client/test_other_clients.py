"""A connection works with the metadata and the groups that are on a server, whoever has stored them."""

import logging
import math
import pickle
from datetime import timedelta

import pytest

from tests.support.copying import consume, events
from tests.support.other_clients import ODD_MEMBERS, store_metadata, stored_metadata, unchecked
from trio_extreme import ALL, END, START, Acl, Credentials, Filter, InvalidArgument, NewEvent, PersistentSettings

pytestmark = pytest.mark.versions("4.1.1", "26.1")

only_grpc = pytest.mark.parametrize("version", ["26.1"])
OPS = Credentials("ops", "changeit")


async def test_a_change_of_metadata_keeps_all_other_members(conn):
    kept = [*ODD_MEMBERS, b'"$maxAge":120000000000']
    await store_metadata(conn, "a", b'"$acl":{"$d":""}', *kept)
    changed = await conn.update_metadata("a", max_count=9, custom={"owner": "ann"})
    changed = pickle.loads(pickle.dumps(changed))  # noqa: S301 - our own
    await conn.set_metadata("a", changed.replace(acl=changed.acl.replace(read="staff")), expected=1)
    data = await stored_metadata(conn, "a")
    wanted = [*kept, b'"$maxCount":9', b'"owner":"ann"', b'"$acl":{"$r":"staff","$d":""}']
    assert [member for member in wanted if member not in data] == []
    assert (await conn.update_metadata("a", max_count=9)).version == 2


async def test_changed_values_are_still_checked_and_written(conn):
    await store_metadata(conn, "a", b'"mean":NaN', b'"on":1', b'"tags":[1.10]')
    stored = await conn.get_metadata("a")
    for changes in [{"custom": {"mean": math.inf}}, {"custom": {"new": math.nan}}, {"max_age": timedelta.max}]:
        with pytest.raises(InvalidArgument):
            stored.replace(**changes)
    with pytest.raises(InvalidArgument):
        stored.acl.replace(read="")
    stored.custom["tags"].append(2)
    assert stored.replace(custom={**stored.custom, "on": True}).to_json() == b'{"mean":NaN,"on":true,"tags":[1.1,2]}'


async def test_a_change_of_the_default_acl_keeps_all_other_members(conn):
    await conn.append("$settings", NewEvent("$settings", b'{"$userStreamAcl":{"$d":""},"x":NaN}', is_json=True))
    stored = await conn.get_default_acl()
    await conn.set_default_acl(stored.replace(system_streams=Acl(read="ops")), expected=stored.version)
    data = (await conn.read_event("$settings", END)).data
    assert data == b'{"$userStreamAcl":{"$d":""},"$systemStreamAcl":{"$r":"ops"},"x":NaN}'


async def test_a_number_that_voids_metadata_on_old_servers_is_logged(conn, caplog):
    await store_metadata(conn, "a", b'"most":1e999')
    await conn.update_metadata("a", max_count=1)
    await conn.update_metadata("a", custom={"most": None, "text": "1e999"})
    (warning,) = caplog.messages
    assert "5.0 ignores" in warning


@only_grpc
@pytest.mark.parametrize(
    ("old", "new", "differs"),
    [
        (None, Filter.by_type("A"), True),
        (Filter.by_type("A"), None, True),
        (Filter.by_type("A"), Filter.by_stream("A"), True),
        (Filter.by_type("A"), Filter.by_type(regex="A"), True),
        (Filter.by_type("A", "B"), Filter.by_type("B", "A", "A"), False),
        (unchecked(Filter.by_type("A"), prefixes=("A", "")), Filter.by_type("B"), True),
        (Filter.by_type(regex="A{1,2}"), Filter.by_type(regex="A{1,2}"), False),
        (None, None, False),
    ],
)
async def test_ensure_warns_only_of_another_filter(conn, caplog, old, new, differs):
    await conn.ensure_persistent(ALL, "g", PersistentSettings(start_from=START), filter=old)
    for update, retries in [(False, 10), (True, 10), (True, 3)]:
        caplog.clear()
        settings = PersistentSettings(start_from=START, max_retry_count=retries)
        assert not await conn.ensure_persistent(ALL, "g", settings, filter=new, update=update)
        assert ["but you asked for" in text for text in caplog.messages] == [True] * differs


@only_grpc
async def test_the_remedy_for_another_filter_loses_no_event(conn, caplog):
    old = Filter.by_type("A")
    new = Filter.by_type("A", "B")
    await conn.ensure_persistent(ALL, "g", filter=old)
    await conn.ensure_persistent(ALL, "g", filter=new, update=True)
    assert f"exists with {old!r}, but you asked for {new!r}" in caplog.messages[-1]
    end = await conn.head()
    await conn.delete_persistent(ALL, "g")
    await conn.append("s", events(*"ABC"))
    await conn.ensure_persistent(ALL, "g", PersistentSettings(start_from=end), filter=new)
    assert [event.type for event in await consume(conn, ALL, "g")] == ["A", "B"]


@only_grpc
@pytest.mark.parametrize(("new", "level"), [(Filter.by_type("B"), "WARNING"), (None, "INFO")])
async def test_ensure_says_which_permission_the_comparison_needs(conn, caplog, new, level):
    await conn.ensure_persistent(ALL, "g", filter=Filter.by_type("A"))
    caplog.set_level(logging.INFO, "trio_extreme.subscriptions")
    assert not await conn.ensure_persistent(ALL, "g", filter=new, credentials=OPS)
    assert "may not read stream '$persistentSubscriptionConfig'" in caplog.messages[-1]
    assert caplog.records[-1].levelname == level
    await conn.update_metadata("$persistentSubscriptionConfig", acl=Acl(read="ops"))
    await conn.ensure_persistent(ALL, "g", filter=new, credentials=OPS)
    assert "but you asked for" in caplog.messages[-1]


@only_grpc
async def test_ensure_succeeds_if_the_list_of_groups_is_unreadable(conn, caplog):
    await conn.ensure_persistent(ALL, "g")
    await conn.append("$persistentSubscriptionConfig", NewEvent("PersistentConfig1", b"[]"))
    assert not await conn.ensure_persistent(ALL, "g", filter=Filter.by_type("A"))
    assert "it is unknown whether" in caplog.messages[-1]
