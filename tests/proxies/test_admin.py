"""`Admin` through a proxy whose port offers only gRPC."""

import pytest

from trio_extreme import UserNotFound, open_admin, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.proxies


@pytest.fixture
async def node():
    async with open_node(version="26.1", projections=True) as node:
        yield node


@pytest.mark.parametrize("scheme", ["esdb", "esdb+discover"])
async def test_users_projections_and_groups_are_managed(proxy, scheme):
    async with open_connection(proxy.url) as conn:
        await conn.create_persistent("jobs", "work")
    async with open_admin(proxy.url.replace("esdb", scheme)) as admin:
        await admin.create_user("jane", "secret")
        assert [user.login for user in await admin.users()] == ["admin", "jane", "ops"]
        with pytest.raises(UserNotFound):
            await admin.delete_user("Perić")
        query = "fromStream('$user-jane').when({$init: () => 0, $any: n => n + 1})"
        assert [await admin.ensure_projection("p", query, watch=30) for _ in range(2)] == ["created", "unchanged"]
        assert (await admin.projection_state("p"), await admin.projection_state("$streams")) == (1, None)
        await admin.delete_projection("p")
        assert [group.group for group in await admin.groups()] == ["work"]
        await admin.replay_parked("jobs", "work")
