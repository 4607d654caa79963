"""Random histories are moved, carefully or not. The check reports a difference exactly if users can see one."""

from datetime import timedelta
from random import Random

import pytest

from tests.support.copying import read, scavenge
from tests.support.projecting import admin_of, deploy, place, query, reset
from trio_extreme import ANY, AccessDenied, Acl, Credentials, StreamDeleted

pytestmark = [pytest.mark.slow, pytest.mark.node_options(projections=True)]

FEW = (0, 1, 2, 26)
"""The seeds of every run. In the last one, only rights or limits differ."""

USERS = ("jane", "joe")
ORDERS = ("order-1", "order-2", "order-3")
EMITTED = ("invoices", "large")
STREAMS = (*ORDERS, *EMITTED, "$ce-order")
QUERY = query("emit('invoices', 'Invoice', e.body); if (e.body.n % 3 == 0) emit('large', 'Invoice', e.body)")


class History:
    """What users and operators do to the old server."""

    def __init__(self, servers, random):
        self.servers, self.conn, self.node, self.random = servers, servers.old, servers.old_node, random
        self.orders = list(ORDERS)
        self.count = 0
        # Without lost input, a careful move has no difference at all.
        self.loses_input = random.random() < 0.4

    async def live(self, steps):
        actions = [*[self.place] * 4, self.protect, self.protect, self.limit, self.limit, self.delete, self.tidy]
        for _ in range(steps):
            await self.random.choice(actions)()
            await self.node.wait_for_projections()

    def choose_victim(self):
        return self.random.choice([*EMITTED, *self.orders * self.loses_input])

    async def place(self):
        numbers = range(self.count + 1, self.count + self.random.randint(2, 4))
        self.count = numbers[-1]
        await place(self.conn, self.node, self.random.choice(self.orders), *numbers)

    async def protect(self):
        stream = self.random.choice([*self.orders, *EMITTED, "$ce-order"])
        if await self.conn.last_number(stream) is not None:
            await self.conn.update_metadata(stream, acl=Acl(read=self.random.choice([*USERS, "$all"])))

    async def limit(self):
        stream = self.choose_victim()
        if (last := await self.conn.last_number(stream)) is not None:
            # A lower one would uncover the events from before a reset, which no target emits.
            least = (await self.conn.get_metadata(stream)).truncate_before or 0
            limits = {
                "truncate_before": self.random.randint(least, last + 1),
                "max_count": self.random.randint(1, 6),
                "max_age": timedelta(days=30),
            }
            await self.conn.update_metadata(stream, **dict([self.random.choice(list(limits.items()))]))

    async def delete(self):
        stream = self.choose_victim()
        is_hard = stream in self.orders[1:] and self.random.random() < 0.5
        if await self.conn.last_number(stream) is not None:
            await self.conn.delete_stream(stream, expected=ANY, hard=is_hard)
            if is_hard:
                self.orders.remove(stream)

    async def tidy(self):
        await (scavenge(self.conn) if self.random.random() < 0.6 else reset(self.node))


async def observe(conn, node):
    """Return what each user reads, the rights and limits, and the projection's state."""
    seen = {}
    for stream in STREAMS:
        try:
            metadata = await conn.get_metadata(stream)
        except StreamDeleted:
            seen[stream] = "deleted"
            continue
        seen[stream] = metadata.acl or Acl(), metadata.max_count, metadata.max_age
        for user in USERS:
            try:
                await read(conn, stream, credentials=Credentials(user, "sesame"), resolve_links=False)
            except AccessDenied:
                continue
            # Links are followed as admin: it depends on a server's version whether their targets need rights.
            found = await read(conn, stream)
            seen[stream, user] = [event.json()["n"] for event in found if event.type in ("Placed", "Invoice")]
    async with admin_of(node) as admin:
        return seen | {"state": await admin.projection_state("p") or {}}


@pytest.mark.parametrize("seed", [n if n in FEW else pytest.param(n, marks=pytest.mark.long) for n in range(150)])
async def test_the_check_reports_exactly_the_moves_that_users_can_notice(servers, version, seed):
    random = Random(seed)
    history = History(servers, random)
    for node in (servers.old_node, servers.new_node):
        async with admin_of(node) as admin:
            for user in USERS:
                await admin.create_user(user, "sesame")
    servers.old_clock.days_ago = 60
    await deploy(servers.old_node, QUERY)
    await history.place()
    await history.live(8)
    servers.old_clock.days_ago = 0
    await history.live(8)

    await servers.copy()
    await scavenge(servers.new)
    mistake = random.choice([None, None, None, "late projection", "late change", "reset"])
    if mistake != "late projection":
        await deploy(servers.new_node, QUERY)
    await history.live(random.choice([0, 4]))
    await servers.cut_over()
    if mistake == "late projection":
        await deploy(servers.new_node, QUERY)
    elif mistake == "late change":
        await random.choice([history.protect, history.place])()
    elif mistake == "reset":
        await reset(servers.new_node)

    notices = []
    differences = await servers.differences(on_notice=notices.append)
    before, after = await observe(servers.old, servers.old_node), await observe(servers.new, servers.new_node)
    # Only a newer target follows links differently, which `observe` leaves out.
    excused = ("what links show is not compared",) if version == "26.1" else ()
    assert [notice for notice in notices if not notice.startswith(excused)] == []
    if differences:
        assert before != after, differences
    else:
        assert before == after
    if mistake is None and not history.loses_input:
        assert differences == []
