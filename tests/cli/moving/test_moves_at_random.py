"""Operators repeat steps, abandon targets, and change things between the steps of a move or a restore.

At any moment, the check passes exactly if the servers are the same. The listed commands make them the same, and the
read models are exact in the end.
"""

from collections import Counter
from functools import partial
from random import Random

import pytest
import trio

from tests.support.moves import EAGER, Move, describe, settle, use
from trio_extreme import ALL, Acl, ConsumerStrategy, FileCheckpoints, Listener, NakAction, NewEvent

SOURCES = {"log": ALL, "category": "$ce-order"}
NAMES = ["", "Jane", "Ann\tO'; exit 1 #", "-n \\n %s\n", "\u202eevil `exit 1` $HOME"]
# The way, the seed, and the rounds of changes for each target.
SHORT = [("copy", 20, [1, 1]), ("restore", 1, [1, 1])]
LONG = [pytest.param(("copy", "restore")[seed % 2], seed, [2, 1, 5], marks=pytest.mark.long) for seed in range(2, 14)]


def query(name, version, *, emits):
    """Return a query that counts orders, and the events of one more type with each version."""
    emit = f"emit('{name}s', 'Invoice', e.body)" * emits
    handlers = "".join(f"\n\t{name}v{n}: s => {{ s.n += 100 }}," for n in range(1, version + 1))
    return (
        f"fromCategory('order').when({{\n$init: () => ({{n: 0}}),{handlers}\nPlaced: (s, e) => {{ s.n++; {emit} }}}})"
    )


class Shop:
    """The programs and the operators of the old server."""

    def __init__(self, random, store):
        self.random, self.store = random, store
        self.placed = 0
        self.models = {name: Counter() for name in SOURCES}
        self.versions, self.stopped, self.users = {}, set(), set()
        self.has_group = False
        self.created = self.jobs = 0

    async def order(self, conn, _):
        for _ in range(self.random.randint(1, 3)):
            self.placed += 1
            await conn.append(f"order-{self.random.randrange(3)}", NewEvent.json("Placed", {"n": self.placed}))

    async def listen(self, conn, _):
        """Let each listener handle all orders."""
        for name, stream in SOURCES.items():
            model = self.models[name]

            async def handle(event, model=model):
                if event.type == "Placed":
                    model[event.json()["n"]] += 1

            async with trio.open_nursery() as nursery:
                listener = Listener(conn, stream, handle, checkpoints=FileCheckpoints(self.store), name=name)
                await nursery.start(listener.run)
                await listener.reached(await conn.head() if stream == ALL else await conn.last_number(stream))
                await listener.pause()
                nursery.cancel_scope.cancel()

    async def change_user(self, _, admin):
        login, groups = (
            self.random.choice("ab"),
            self.random.sample(["$admins", "$ops", "h r"], self.random.randrange(3)),
        )
        profile = {"full_name": self.random.choice(NAMES), "groups": groups}
        action = self.random.choice(["update", "update", "disable", "enable", "delete"])
        if login not in self.users:
            self.users.add(login)
            await admin.create_user(login, "secret", **profile)
        elif action == "update":
            await admin.update_user(login, **profile)
        else:
            self.users -= {login} if action == "delete" else set()
            await getattr(admin, f"{action}_user")(login)

    async def change_rights(self, conn, _):
        stream = self.random.choice(["order-0", "jobs", *(f"{name}s" for name in self.versions)])
        if await conn.last_number(stream) is not None:
            await conn.update_metadata(stream, acl=Acl(read=self.random.choice(["h r", "$ops"])))

    async def deploy(self, conn, admin):
        running = sorted(self.versions.keys() - self.stopped)
        if running and self.random.random() < 0.7:
            name = self.random.choice(running)
        else:
            self.created += 1
            name = f"{self.random.choice(['bill', 'sum'])}{self.created}"
        self.versions[name] = self.versions.get(name, -1) + 1
        text = query(name, self.versions[name], emits=name.startswith("bill"))
        await admin.ensure_projection(name, text, emit=name.startswith("bill"), reset=self.random.random() < 0.3)
        if self.random.random() < 0.5:
            await conn.append("order-0", NewEvent.json(f"{name}v{self.versions[name]}", {}))

    async def work(self, conn, _):
        """Let a group handle two jobs, and perhaps park one. Sometimes it is deleted instead."""
        if self.has_group and self.random.random() < 0.2:
            self.has_group = False
            await conn.delete_persistent("jobs", "g")
            return
        if not self.has_group:
            self.has_group = True
            strategy = self.random.choice([ConsumerStrategy.ROUND_ROBIN, ConsumerStrategy.PINNED_BY_CORRELATION])
            settings = EAGER.replace(start_from=self.jobs, named_consumer_strategy=strategy)
            await conn.create_persistent("jobs", "g", settings)
        await conn.append("jobs", [NewEvent.json("Job", self.jobs + n) for n in range(2)])
        self.jobs += 2
        async with conn.subscribe_persistent("jobs", "g") as jobs:
            for _ in range(2):
                job = await anext(jobs)
                await (jobs.nak(job, action=NakAction.PARK) if self.random.random() < 0.4 else jobs.ack(job))
        async with conn.subscribe("$persistentsubscription-jobs::g-checkpoint", after=None) as checkpoints:
            while int((await anext(checkpoints)).json()) < self.jobs - 1:
                pass

    async def retire(self, _, admin):
        """Stop, start or delete a projection."""
        name = self.random.choice(["$by_event_type", *self.versions])
        if name in self.versions and self.random.random() < 0.4:
            await self.delete(admin, name)
        else:
            await (admin.enable_projection if name in self.stopped else admin.disable_projection)(name)
            self.stopped ^= {name}

    async def delete(self, admin, name):
        await admin.delete_projection(name)
        self.stopped.discard(name)
        del self.versions[name]

    async def choose(self, name, _, admin):
        """Take one of the ways that a copy names for a stopped projection."""
        if self.random.random() < 0.5:
            await self.delete(admin, name)
        else:
            await admin.enable_projection(name)
            self.stopped.discard(name)


def assert_honest_check(move):
    """Return the differences."""
    found, ours, theirs = move.check(), describe(move.old), describe(move.new)
    assert bool(found) == (ours != theirs), (found, {key for key in ours | theirs if ours.get(key) != theirs.get(key)})
    return found


def change_and_mend(shop, move):
    random = shop.random
    changes = [shop.order, shop.change_user, shop.change_user, shop.change_rights, shop.deploy, shop.work]
    for change in random.choices(changes, k=random.randint(1, 5)):
        use(move.old, change)
        settle(move.old)
    # It comes last, because the target's projection would go on with events that the source's does not get.
    if random.random() < 0.5:
        use(move.old, shop.retire)
    if random.random() < 0.5:
        move.cut_over()
    assert_honest_check(move)
    move.mend(deletes=True, allows_stopped=bool(shop.stopped))
    if found := assert_honest_check(move):
        assert all("is stopped; the cut-over names your choices" in text for text in found.values()), found
        for stream in found:
            use(move.old, partial(shop.choose, stream.removesuffix("s")))
        move.mend(deletes=True)
        assert assert_honest_check(move) == {}
    if random.random() < 0.3:
        assert move.mend(deletes=True) == []


@pytest.mark.slow
@pytest.mark.parametrize(("way", "seed", "rounds"), SHORT + LONG)
def test_a_move_with_second_thoughts(*, way, seed, rounds, start_server, tmp_path, monkeypatch):
    for variable in ("PASSWORD", "TARGET_PASSWORD", "NEW_PASSWORD"):
        monkeypatch.setenv(f"TRIO_EXTREME_{variable}", "changeit")
    monkeypatch.setattr("trio_extreme.copying.projections.projections._POLL", 0.01)
    monkeypatch.setattr("trio_extreme.admin.deploying._SPREAD", 0)
    random = Random(seed)
    shop, old = Shop(random, tmp_path / "checkpoints"), start_server(version="23.10", projections=True)
    for prepare in (shop.order, shop.deploy, shop.work, shop.change_user):
        use(old, prepare)
    settle(old)
    use(old, shop.listen)
    # All targets but the last are abandoned, some after the checkpoints were translated for them.
    for attempt, count in enumerate(rounds, 1):
        new = start_server(version=random.choice(["23.10", "26.1"]), projections=True)
        move = Move(way, old, new, tmp_path, grpc=random.random() < 0.5)
        for _ in range(count):
            change_and_mend(shop, move)
        for _ in range(random.randint(attempt == len(rounds), 2)):
            translated = move.translate("--file", shop.store, *SOURCES)
            assert translated.code == 0, translated.err
    use(new, shop.order)
    settle(new)
    use(new, shop.listen)
    assert shop.models == {name: Counter(range(1, shop.placed + 1)) for name in SOURCES}
