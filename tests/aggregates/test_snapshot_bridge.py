"""Snapshots through `aio` and `blocking`."""

import pytest

from tests.bridge.conftest import face, server, settings
from tests.support.accounts import TYPES, Account, cause, deposit, evolve
from tests.support.bridge_apis import in_face, opened
from trio_extreme import InvalidArgument, Snapshots

__all__ = ["face", "server", "settings"]


@pytest.mark.parametrize("version", ["4.1.1", pytest.param("26.1", marks=pytest.mark.slow)])
@in_face
async def test_a_short_lived_job_starts_from_a_snapshot(face, settings):
    applied = []

    def note_and_evolve(account, event):
        applied.append(event.amount)
        return evolve(account, event)

    def job():
        applied.clear()
        snapshots = Snapshots("account", Account, version=1, every=5)
        return face.module.Aggregates(conn, TYPES, initial=Account, evolve=note_and_evolve, snapshots=snapshots)

    async with opened(face, settings) as conn:
        await face.do(job().decide("a", deposit(*[1] * 20), id="fill"))
        await face.do(job().decide("a", deposit(2)))
        assert len(applied) == 21
        retry = await face.do(job().decide("a", deposit(9), id="fill"))
        assert (retry.is_repeat, len(retry.events), retry.state, applied) == (True, 20, Account([1] * 20 + [2]), [2])
        assert (await face.do(job().load("a")), applied) == ((retry.state, 20), [2])
        with pytest.raises(InvalidArgument, match="a second Aggregates"):
            await face.do(job().decide("a", deposit(9), cause=cause(), purpose="fee"))
