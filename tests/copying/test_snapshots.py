"""A copy treats the streams of snapshots like all others. On the target, commands replace the copied snapshots."""

import pytest

from tests.support.accounts import Account, Deposited, changes_in, deposit, warnings_in
from tests.support.copying import scavenge
from tests.support.snapshots import Jobs, snapshots_of, stored_in
from trio_extreme import Acl, Filter, NewEvent

pytestmark = pytest.mark.slow


def without_threes(event):
    return None if event.type == "Deposited" and event.json()["amount"] == 3 else event


def doubled(event):
    return NewEvent.of(Deposited(2 * event.json()["amount"])) if event.type == "Deposited" else event


async def fill(conn, amounts):
    for amount in amounts:
        await Jobs(conn)(every=2).decide("a", deposit(amount))


@pytest.mark.parametrize("is_scavenged", [pytest.param(False, marks=pytest.mark.long), True])
@pytest.mark.parametrize(
    ("options", "of_copy"),
    [
        ({}, {}),
        ({}, {"renumber": True}),
        ({}, {"origin": True}),
        ({"change": without_threes}, {}),
        ({"change": doubled}, {}),
    ],
    ids=["plain", "renumber", "origin", "events left out", "events changed"],
)
async def test_commands_on_the_target_get_the_state_of_its_events(servers, caplog, options, of_copy, is_scavenged):
    servers.old_clock.days_ago = 1
    await servers.old.update_metadata(snapshots_of("a"), acl=Acl(read="staff"))
    await fill(servers.old, range(12))
    if is_scavenged:
        await scavenge(servers.old)
    await servers.copy(**options, **of_copy)
    await fill(servers.old, range(12, 15))
    await servers.cut_over(**options, **of_copy)
    assert await servers.differences(**options) == []
    assert len(await stored_in(servers.new)) == 4

    job = Jobs(servers.new)
    changes = await changes_in(servers.new)
    for applied in (changes, []):
        assert ((await job(every=2).decide("a", deposit())).state, job.applied) == (Account(changes), applied)
    (warning,) = warnings_in(caplog)
    assert "as after a restore or a copy" in warning
    assert (await servers.new.get_metadata(snapshots_of("a"))).acl == Acl(read="staff")


@pytest.mark.parametrize(
    "options",
    [
        {"filter": Filter.exclude_system()},
        {"filter": Filter.by_stream(regex="^(?!trio_extreme_snapshot-)")},
        {"change": lambda event: None if event.type == "$snapshot" else event},
    ],
    ids=["by type", "by stream", "by a function"],
)
async def test_a_copy_can_leave_the_snapshots_out(servers, caplog, options):
    await fill(servers.old, range(5))
    await servers.cut_over(**options)
    assert (await servers.differences(**options), await stored_in(servers.new)) == ([], [])
    job = Jobs(servers.new)
    for applied in (list(range(5)), []):
        await job(every=2).decide("a", deposit())
        assert job.applied == applied
    assert warnings_in(caplog) == []


async def test_the_way_back_copies_the_snapshots_that_were_made_on_the_target(servers):
    await fill(servers.old, range(12))
    await scavenge(servers.old)
    await servers.cut_over(renumber=True)
    await fill(servers.new, range(12, 16))
    await servers.cut_over(back=True)
    assert await servers.differences(back=True) == []
    assert await Jobs(servers.old)(every=2).load("a") == (Account(list(range(16))), 15)
