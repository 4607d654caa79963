"""Every way to load a state gives one that the stream had, or raises, however the stream changes during the read."""

from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import pytest

from tests.support.accounts import Account, accounts_on
from tests.support.changing_stream import NAME, run_seeds
from tests.support.turns import move_on_after_turns
from trio_extreme import HistoryIncomplete, NewEvent, Snapshots, StreamDeleted
from trio_extreme.client.probing import ask_last_number

pytestmark = pytest.mark.versions("23.10", "26.1")

SEEDS = [
    pytest.param(range(10), id="few"),
    pytest.param(range(10, 50), id="more", marks=pytest.mark.slow),
    pytest.param(range(50, 400), id="many", marks=pytest.mark.long),
]
SNAPSHOTS = Snapshots("changes", Account, version=1, every=40)
OPTIONS = {
    "plain": {},
    "cached": {"cache_size": 1000},
    "snapshots": {"snapshots": SNAPSHOTS},
    "cached snapshots": {"snapshots": SNAPSHOTS, "cache_size": 1000},
    "remaining": {"whole_history": False},
    "cached remaining": {"whole_history": False, "cache_size": 1000},
}


def assert_state(stream, changes, end, *, is_whole):
    """The state has no gap, and begins where the stream began at some moment."""
    start = end - len(changes)
    assert changes == list(range(start, end))
    assert start == 0 or not is_whole
    assert start in [state.start for state in stream.states if changes or not state], stream.states


async def check_current_state(conn, stream, *, options, has_checks):
    random = stream.random
    accounts = accounts_on(conn, **options)
    seen = []
    results = []

    def look(account):
        seen.append(account.changes)
        return []

    async def load():
        results.append(await accounts.load(NAME))

    async def decide():
        decision = await accounts.decide(NAME, look)
        results.append((decision.state, decision.number))

    async def decide_with():
        await accounts.decide_with("other", [(accounts, NAME)], lambda _, account: ([], look(account)))

    await stream.fill(50)
    # This fills the cache, and stores a snapshot.
    await accounts.decide(NAME, lambda _: [])
    await stream.fill(random.choice([35, 150]))
    call = random.choice([load, load, decide, decide_with if has_checks else decide])
    async with stream.changing():
        with suppress(HistoryIncomplete, StreamDeleted):
            if random.random() < 0.3:
                async with move_on_after_turns(random.randrange(60)):
                    await call()
            await call()
    is_whole = options.get("whole_history", True)
    states = [(account.changes, number + 1) for account, number in results]
    for changes, end in states + [(changes, changes[-1] + 1) for changes in seen if changes]:
        assert end in [state.stop for state in stream.states], stream.states
        assert_state(stream, changes, end, is_whole=is_whole)
    assert all(seen) or not (is_whole or all(stream.states))
    assert results or seen or stream.is_tombstoned or (is_whole and stream.first > 0)
    return bool(results)


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
@pytest.mark.parametrize("seeds", SEEDS)
def test_the_current_state(version, seeds, options):
    assert any(run_seeds(seeds, version, partial(check_current_state, options=options, has_checks=version == "26.1")))


async def check_earlier_state(conn, stream, *, is_whole):
    for count in 64, 90, 30:
        await stream.fill(count)
    time, last = stream.random.choice(stream.appends)
    # Appends during the read are later than any of these times.
    stream.time += 1
    as_of = stream.random.choice([last, datetime.fromtimestamp(time, UTC)])
    result = None
    async with stream.changing():
        with suppress(HistoryIncomplete, StreamDeleted):
            result = await accounts_on(conn, whole_history=is_whole).load(NAME, as_of=as_of)
    if result is None:
        assert stream.first > 0
        return False
    account, number = result
    # A stream without any visible event has only its current state.
    assert number == last or not account.changes
    assert_state(stream, account.changes, number + 1, is_whole=is_whole)
    return True


@pytest.mark.parametrize("is_whole", [True, False], ids=["whole", "remaining"])
@pytest.mark.parametrize("seeds", SEEDS)
def test_an_earlier_state(version, seeds, is_whole):
    assert any(run_seeds(seeds, version, partial(check_earlier_state, is_whole=is_whole)))


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_deleted_stream_that_is_recreated_and_emptied_while_its_end_is_looked_up(conn, monkeypatch):
    """Too many changes must fall at the right moments for the seeds to find this."""

    async def ask_between_changes(conn, stream):
        await conn.append(stream, NewEvent("Noted"))
        last = await ask_last_number(conn, stream)
        await conn.append(stream, NewEvent("Noted"))
        await conn.update_metadata(stream, truncate_before=3)
        return last

    await conn.append(NAME, NewEvent("Noted"))
    await conn.delete_stream(NAME, expected=0)
    monkeypatch.setattr("trio_extreme.aggregates.loading.ask_last_number", ask_between_changes)
    assert await accounts_on(conn, whole_history=False).load(NAME) == (Account(), 2)
