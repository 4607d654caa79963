"""A projection that is being loaded has no state for a moment. `Admin` waits for it."""

import pytest
import trio

from tests.support.administering import PROTOCOLS, admin_of
from trio_extreme import NewEvent, NotReady, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.embedded.projections.own.projection import Projection, Status

pytestmark = pytest.mark.parametrize("protocol", PROTOCOLS)

COUNT = "fromStream('orders').when({$init: () => ({n: 0}), $any: s => { s.n++; }}).outputState()"


@pytest.fixture
async def node(autojump_clock):
    """A node whose projection "p" has counted one event."""
    async with open_node(port=None, version="23.10", projections=True) as node:
        async with open_connection(node.settings, connect=node.connect) as conn, admin_of(node, "http") as admin:
            await conn.append("orders", NewEvent("placed", b"1"))
            await admin.create_projection("p", COUNT)
        await node.wait_for_projections()
        yield node


def load_for(looks, node, monkeypatch, status="Preparing"):
    """Let "p" be loaded until its status was asked for this many times. It has `status` in the last answer."""
    projection, figures, answers = node._service.projections.find("p"), Projection.figures, []
    projection.status = Status.STARTING

    def answer(self):
        answers.append(status if len(answers) + 1 == looks else "Preparing")
        if len(answers) == looks:
            monkeypatch.undo()
            self.status = Status.RUNNING
        return figures(self) | {"status": answers[-1]}

    monkeypatch.setattr(Projection, "figures", answer)


async def test_the_state_is_there_right_after_a_restart(node, protocol):
    async with admin_of(node, protocol) as admin:
        await admin.disable_projection("p")
        node.faults.restart()
        assert await admin.projection_state("p") == {"n": 1}


@pytest.mark.parametrize(
    ("method", "status"),
    [("projection_state", "Starting/StateLoaded"), ("projection_state", "Running"), ("projection_result", "Preparing")],
)
@pytest.mark.slow
async def test_it_waits_until_the_projection_is_loaded(node, protocol, method, status, monkeypatch):
    load_for(3, node, monkeypatch, status)
    async with admin_of(node, protocol) as admin:
        assert await getattr(admin, method)("p") == {"n": 1}


@pytest.mark.slow
async def test_the_wait_ends_with_an_error_that_names_the_status(node, protocol, monkeypatch):
    load_for(1000, node, monkeypatch)
    async with admin_of(node, protocol, operation_timeout=2) as admin:
        with pytest.raises(NotReady, match=r"state of projection 'p'.*being loaded.*'Preparing'"):
            await admin.projection_state("p")


@pytest.mark.slow
async def test_no_state_is_none_at_once_if_the_projection_runs(node, protocol):
    async with admin_of(node, protocol) as admin:
        began = trio.current_time()
        assert await admin.projection_state("p", partition="nobody") is None
        assert await admin.projection_state("$by_category") is None
        assert trio.current_time() == began
