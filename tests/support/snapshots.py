"""Takes and reads snapshots, for the tests that need them."""

import pytest

from tests.aggregates.conftest import RARELY
from tests.support.accounts import Account, Deposited, accounts_on, deposit, evolve
from tests.support.server import unique
from trio_extreme import NewEvent, Snapshots

EVERY = 5

SECRET = "ana@x.org"


class Jobs:
    """Makes a new `Aggregates` for each call, as a short-lived job does. `applied` has the last job's amounts."""

    def __init__(self, conn):
        self._conn = conn
        self.applied = []

    def __call__(self, *, name="account", version=1, every=EVERY, **options):
        self.applied = []
        snapshots = Snapshots(name, Account, version=version, every=every)
        return accounts_on(self._conn, evolve=self._evolve, snapshots=snapshots, **options)

    def _evolve(self, account, event):
        self.applied.append(event.amount)
        return evolve(account, event)


@pytest.fixture(
    params=[
        "4.1.1",
        pytest.param("26.1", marks=pytest.mark.slow),
        *(pytest.param(each, marks=pytest.mark.long) for each in RARELY),
    ]
)
def version(request):
    return request.param


def snapshots_of(stream):
    return f"trio_extreme_snapshot-{unique(stream)}"


async def stored_in(conn, stream="a"):
    return [event async for event in conn.read_stream(snapshots_of(stream), missing_ok=True)]


async def append_ones(conn, count, stream="a"):
    await conn.append(unique(stream), [NewEvent.of(Deposited(1)) for _ in range(count)])


async def take_snapshot(accounts, stream="a"):
    await accounts.decide(unique(stream), deposit())


async def run_commands(conn, declared, state):
    """Send three commands whose events lead to this state."""
    snapshots = Snapshots("state", declared, version=1, every=1)
    accounts = accounts_on(conn, initial=lambda: 0, evolve=lambda *_: state, snapshots=snapshots)
    for function in (deposit(1), deposit(), deposit()):
        await accounts.decide("a", function)
    return accounts_on(conn, initial=lambda: 0, evolve=lambda *_: "computed", snapshots=snapshots)
