"""An error of the user's `decode` after the append never says that a stored command has failed."""

import pytest

from tests.support.accounts import Deposited
from trio_extreme import Aggregates, EventTypes, OutcomeUnknown, WrongExpectedVersion


class FailingOnce(EventTypes):
    """Its first call checks the new event before the append. Its second call gets the stored event."""

    calls = 0

    def decode(self, event):
        self.calls += 1
        if self.calls == 2:
            raise ConnectionError("the key store is unreachable")
        return super().decode(event)


@pytest.fixture
def totals(conn, options):
    return Aggregates(
        conn, FailingOnce(Deposited), initial=lambda: 0, evolve=lambda total, event: total + event.amount, **options
    )


async def test_a_command_succeeds_if_its_stored_events_cannot_be_decoded(totals):
    decision = await totals.decide("a", lambda _: [Deposited(100)])
    assert (decision.state, decision.events) == (100, (Deposited(100),))
    assert await totals.load("a") == (100, 0)


async def test_a_command_stays_in_doubt_if_the_events_that_would_settle_it_cannot_be_decoded(conn, totals, monkeypatch):
    store = conn.append

    async def append(stream, events, expected):
        if await conn.last_number(stream) is not None:
            raise WrongExpectedVersion(stream, expected, 0)
        await store(stream, events, expected=expected)
        raise OutcomeUnknown("no answer came", [event.id for event in events])

    monkeypatch.setattr(conn, "append", append)
    with pytest.raises(OutcomeUnknown) as caught:
        await totals.decide("a", lambda _: [Deposited(100)])
    assert isinstance(caught.value.__cause__, ConnectionError)
