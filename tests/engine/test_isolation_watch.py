"""The timing and the details of the check for isolated nodes. tests/engine/test_isolation.py has it on clusters."""

from itertools import pairwise
from math import inf
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from trio_extreme import BadRequest, ConnectionLost, NotMaster, Settings
from trio_extreme.engine import isolation
from trio_extreme.engine.isolation import IsolationWatch

pytestmark = pytest.mark.usefixtures("autojump_clock")

OWN = ("own", 1113)
OTHER = SimpleNamespace(address="the other node")


def member(state, *, at=OWN, is_alive=True, http=None):
    is_master = state == "Leader"
    return SimpleNamespace(state=state, is_alive=is_alive, is_master=is_master, http=http, endpoint=lambda tls: at)


LEADER = member("Leader", at=("leader", 1113))
HEALTHY = [member("Follower"), LEADER]
CUT_OFF = [member("PreReplica")]
WITHOUT_LEADER = [member("Follower"), member("Leader", at=("leader", 1113), is_alive=False)]


class Scene:
    """A watch whose node has the gossip that `gossip(seconds)` returns. An empty one is a failed check."""

    def __init__(self, monkeypatch, gossip, *, other=OTHER, is_chosen=True, is_master=False, has_gossip=True):
        self.checks, self.asked, self.intervals = [], [], []
        self.gossip = gossip
        self.session = SimpleNamespace(
            settings=Settings(host=OWN[0], port=OWN[1]), has_gossip=has_gossip, next_gossip=self._next, ask=AsyncMock()
        )
        self.discovery = SimpleNamespace(
            find_other=AsyncMock(return_value=other), seeds=AsyncMock(return_value=[]), seed_at=lambda web: web
        )
        self.discovery.ask = self._ask
        chosen = SimpleNamespace(advertised=OWN, is_master=is_master, web="own") if is_chosen else None
        nodes = SimpleNamespace(
            chosen=chosen, address="own:1113", is_cluster=is_chosen, discovery=self.discovery, leave_for=Mock()
        )
        nodes.follows = False
        self.current = SimpleNamespace(session=self.session, leave=Mock(), credentials=None, reads=0)
        self.open_stream = AsyncMock()
        monkeypatch.setattr(isolation, "open_stream", self.open_stream)
        self.watch = IsolationWatch(self.session, nodes, self.current, None, None)

    async def _next(self, seconds):
        self.intervals.append(seconds)
        await trio.sleep(5 if seconds == inf else seconds)
        self.checks.append(round(trio.current_time()))
        return self.gossip(trio.current_time())

    async def _ask(self, source):
        self.asked.append(source)
        return self.gossip(source)

    async def run(self, seconds):
        """Return the time at which it has left the node, or None."""
        with trio.move_on_after(seconds):
            await self.watch.run()
        return trio.current_time() if self.current.leave.called else None


# --- timing


@pytest.mark.parametrize(
    ("gossip", "seconds", "state"), [(CUT_OFF, 16, "PreReplica)"), (WITHOUT_LEADER, 18, "Follower,")]
)
async def test_a_node_is_left_six_seconds_after_the_first_sign(monkeypatch, gossip, seconds, state, caplog):
    scene = Scene(monkeypatch, lambda _: gossip)
    assert await scene.run(100) == seconds
    assert scene.open_stream.call_args.args[2] == OTHER.address
    assert f"(its state stays {state}" in caplog.text


async def test_a_follower_is_not_left_if_the_last_check_fails(monkeypatch, caplog):
    caplog.set_level("DEBUG")
    assert await Scene(monkeypatch, lambda time: [] if time == 18 else WITHOUT_LEADER).run(100) == 22
    assert "has failed with" not in caplog.text


async def test_the_reminders_grow_apart(monkeypatch, caplog):
    await Scene(monkeypatch, lambda _: CUT_OFF, other=None).run(600)
    assert len(caplog.records) == 5


async def test_a_session_that_has_ended_meanwhile_is_not_left(monkeypatch, caplog):
    scene = Scene(monkeypatch, lambda _: CUT_OFF)
    scene.current.session = None
    assert (await scene.run(100), caplog.text) == (None, "")


@pytest.mark.parametrize(("failing", "seconds"), [((12, 14), 16), ((12, 14, 16), 32)])
async def test_failed_checks_do_not_join_two_elections(monkeypatch, failing, seconds):
    assert await Scene(monkeypatch, lambda time: [] if time in failing else CUT_OFF).run(100) == seconds


async def test_without_another_node_it_reminds_checks_less_often_and_reports_the_end(monkeypatch, caplog):
    caplog.set_level("INFO")
    scene = Scene(monkeypatch, lambda time: CUT_OFF if time < 200 else HEALTHY, other=None)
    await scene.run(215)
    assert [later - earlier for earlier, later in pairwise(scene.checks)] == [2] * 30 + [10] * 14
    waits = [record.args[1] for record in caplog.records if record.levelname == "WARNING"]
    assert (waits[:2], len(waits)) == ([6, 70], 3)
    assert caplog.records[-1].getMessage() == "the node at own:1113 has a leader again"


async def test_the_end_of_an_election_is_not_reported(monkeypatch, caplog):
    caplog.set_level("INFO")
    await Scene(monkeypatch, lambda time: CUT_OFF if time < 14 else HEALTHY).run(100)
    assert caplog.text == ""


async def test_a_node_that_cannot_be_checked_any_more_gets_the_usual_interval_after_thirty_seconds(monkeypatch):
    scene = Scene(monkeypatch, lambda time: CUT_OFF if time <= 16 else [], other=None)
    await scene.run(60)
    assert scene.checks[-3:] == [44, 46, 56]


async def test_a_single_address_causes_no_check_of_its_own(monkeypatch):
    scene = Scene(monkeypatch, lambda _: HEALTHY, is_chosen=False)
    await scene.run(12)
    assert scene.intervals == [inf] * 3


# --- finding the node in the gossip


@pytest.mark.parametrize(
    ("alive", "has_gossip", "is_left"), [(1, True, True), (2, True, False), (1, False, False)], ids=str
)
async def test_the_only_live_member_of_its_own_gossip_is_the_node(monkeypatch, alive, has_gossip, is_left):
    gossip = [member("PreReplica", at=("behind a translation", port)) for port in range(alive)]
    assert bool(await Scene(monkeypatch, lambda _: gossip, has_gossip=has_gossip).run(100)) == is_left


# --- over TCP


@pytest.mark.parametrize(("error", "state"), [(BadRequest("no"), ("Leader", True)), (ConnectionLost("cut"), None)])
async def test_only_an_error_from_the_server_shows_that_it_leads(monkeypatch, error, state):
    scene = Scene(monkeypatch, None, is_master=True, has_gossip=False)
    scene.session.ask.side_effect = error
    assert await scene.watch._next_state(0) == state


@pytest.mark.parametrize(("is_master", "probes"), [(False, 0), (True, 1)])
async def test_a_follower_is_asked_for_the_leader_at_most_once(monkeypatch, is_master, probes):
    scene = Scene(monkeypatch, lambda _: HEALTHY, is_master=is_master, has_gossip=False)
    scene.session.ask.side_effect = NotMaster("no", None)
    scene.discovery.seeds.return_value = ["seed"]
    await scene.run(35)
    assert (scene.session.ask.call_count, scene.discovery.seeds.call_count, scene.asked) == (probes, 1, ["own"] * 3)


async def test_sources_that_do_not_know_the_node_take_turns(monkeypatch):
    scene = Scene(monkeypatch, lambda _: [LEADER], has_gossip=False)
    scene.discovery.seeds.return_value = ["own", "seed"]
    await scene.run(45)
    assert scene.asked == ["own", "seed", "own", "seed"]


async def test_a_node_that_another_lists_as_dead_is_asked_itself_and_each_source_once(monkeypatch):
    scene = Scene(monkeypatch, lambda _: [member("Follower", is_alive=False, http="listed")], has_gossip=False)
    scene.discovery.seeds.return_value = ["seed"]
    await scene.run(25)
    assert scene.asked == ["own", "listed", "seed"] * 2


async def test_gossip_cannot_add_sources_without_end(monkeypatch):
    scene = Scene(monkeypatch, lambda at: [member("Follower", is_alive=False, http=f"{at}+")], has_gossip=False)
    await scene.run(15)
    assert len(scene.asked) == 20


async def test_a_single_address_has_only_its_seeds(monkeypatch):
    scene = Scene(monkeypatch, lambda _: HEALTHY, is_chosen=False, has_gossip=False)
    scene.session.ask.side_effect = NotMaster("no", None)
    scene.discovery.seeds.return_value = ["seed"]
    await scene.run(15)
    assert scene.asked == ["seed"]
