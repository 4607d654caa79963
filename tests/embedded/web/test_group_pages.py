"""Edge cases of the pages for groups. The recordings cover the rest."""

import pytest

from tests.embedded.web.visiting import ADMIN, ask, basic
from trio_extreme.embedded import open_node


@pytest.mark.parametrize("number", ["-1", "x", "9223372036854775807", "1" * 5000, "0" * 5000, "\u0661"])
async def test_an_invalid_stop_at_is_refused(number, autojump_clock):
    async with open_node(port=None, version="20.10") as node:
        target = f"/subscriptions/jobs/group/replayParked?stopAt={number}"
        assert ask(node.web, target, basic(*ADMIN), method="POST").status == 400
