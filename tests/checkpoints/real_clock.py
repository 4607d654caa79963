"""A node on the real clock, because a mock clock would not wait for PostgreSQL."""

import pytest

from tests.sessions.steps import TCP
from trio_extreme.embedded import open_node


@pytest.fixture
async def node():
    async with open_node(port=None, version=TCP) as opened:
        yield opened
