"""A shop with replicas of an outbox, a mail service that counts, and servers. Only commands take real time."""

import math
import sys
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import pairwise

import trio

import trio_extreme as es
from trio_extreme.embedded import User, open_node, run_inline

SERVERS = {"grpc": "26.1", "tcp": "23.10", "old": "4.1.1"}
SOURCES = {
    "filter": (es.ALL, es.Filter.by_stream("order-")),
    "log": (es.ALL, None),
    "stream": ("order-all", None),
    "category": ("$ce-order", None),
}


def make_outbox(conn, name, handle, *, database, is_moving=False, **options):
    return es.Outbox(conn, name, handle, **{"replaces": database if is_moving else None} | options)


def make_listener(conn, name, handle, *, stream, filter, database):
    options = {"name": name, "filter": filter, "start": es.END, "standby": True, "on_error": es.Retry(None)}
    return es.Listener(conn, stream, handle, checkpoints=database, **options)


class Replica:
    """A process of the service. Its user is no admin."""

    def __init__(self, shop, name, make, options):
        self.shop, self.name, self.make, self.options = shop, name, make, options
        self.is_cut_off = self.is_dead = False
        self.streams = []
        self.ready, self.ended, self.scope = trio.Event(), trio.Event(), trio.CancelScope()

    async def connect(self, host, _port):
        if self.is_cut_off or self.shop.node is None:
            raise ConnectionRefusedError
        self.streams.append(await self.shop.node.connect(host, self.shop.node.settings.port))
        return self.streams[-1]

    async def mail(self, event):
        shop = self.shop
        if event.type != "Placed":
            return
        if shop.is_mail_down:
            raise OSError("the mail service is down")
        if not self.is_dead:
            shop.sent.append(event.json())
            shop.sending = self
        await trio.sleep(shop.mail_seconds)

    async def run(self):
        shop = self.shop
        settings = replace(shop.node.settings, username="shop", password="secret")
        try:
            async with es.open_connection(settings, connect=self.connect) as self.conn:
                options = shop.source | {"database": shop.database} | self.options
                sender = self.make(self.conn, self.name, self.mail, **options)
                with self.scope:
                    async with es.run_listeners(sender) as self.running:
                        self.ready.set()
                        await trio.sleep_forever()
        except Exception as error:  # noqa: BLE001 - the test looks at it
            if not self.is_dead:
                shop.errors.append(error)
        finally:
            self.ready.set()
            self.ended.set()

    async def cut_off(self):
        self.is_cut_off = True
        while self.streams:
            await trio.aclose_forcefully(self.streams.pop())

    async def crash(self):
        self.is_dead = True
        await self.cut_off()
        await self.stop()

    async def stop(self):
        self.scope.cancel()
        await self.ended.wait()


class Shop:
    def __init__(self, server, source, nursery):
        self.version, self.nursery = SERVERS[server], nursery
        self.source = dict(zip(("stream", "filter"), SOURCES[source], strict=True))
        self.database = es.MemoryCheckpoints()
        self.node = self.admin = self.sending = None
        self.is_mail_down, self.mail_seconds = False, 0.05
        self.serial, self.wanted, self.sent, self.errors, self.replicas = 0, set(), [], [], []

    @asynccontextmanager
    async def server(self, path=None, *, is_new=True, is_used=True):
        options = {"version": self.version, "users": {"shop": User("secret")}, "path": path, "run_sync": run_inline}
        async with (
            open_node(projections=self.source["stream"] == "$ce-order", **options) as node,
            es.open_connection(node.settings, connect=node.connect) as admin,
        ):
            if is_new:
                await admin.update_metadata(es.ALL, acl=es.Acl(read="shop"))
            if is_used:
                self.node, self.admin = node, admin
            try:
                yield node, admin
            finally:
                self.node = None

    async def order(self, count=1, *, wanted=True, customer=None):
        for _ in range(count):
            self.serial += 1
            stream = "order-all" if self.source["stream"] == "order-all" else f"order-{customer or self.serial % 11}"
            if wanted:
                self.wanted.add(self.serial)
            await self.admin.append(stream, es.NewEvent.json("Placed", self.serial))
            await self.admin.append("visits", es.NewEvent.json("Visited", self.serial))

    def launch(self, name="email", *, is_old=False, **options):
        replica = Replica(self, name, make_listener if is_old else make_outbox, options)
        self.replicas.append(replica)
        self.nursery.start_soon(replica.run)
        return replica

    async def start(self, count=2, name="email", **options):
        replicas = [self.launch(name, **options) for _ in range(count)]
        for replica in replicas:
            await replica.ready.wait()
        return replicas

    async def begin(self):
        """Deploy for the first time, on a server with history, and send some mail."""
        await self.order(5, wanted=False)
        await trio.sleep(1)
        replicas = await self.start()
        await self.order(12)
        await self.drain()
        return replicas

    async def stop(self):
        async with trio.open_nursery() as nursery:
            for replica in self.replicas:
                nursery.start_soon(replica.stop)

    async def drain(self):
        """Wait for the wanted mail, and then for mail that should not come."""
        with trio.move_on_after(120):  # noqa: ASYNC912 - it waits if it has to
            while self.wanted - set(self.sent) and not self.errors:  # noqa: ASYNC110 - no event
                await trio.sleep(0.5)
        await trio.sleep(15)

    async def finish(self):
        await self.order(3)
        await self.drain()
        await self.stop()

    async def in_mail(self, seconds=2):
        """Take three orders, and return the replica that is in the middle of the first mail."""
        self.sending, self.mail_seconds = None, seconds
        await self.order(3)
        with trio.fail_after(60):  # noqa: ASYNC912 - it waits if it has to
            while self.sending is None:  # noqa: ASYNC110 - no event
                await trio.sleep(0.01)
        self.mail_seconds = 0.05
        return self.sending

    async def log_length(self, *, with_links=True):
        return len([event async for event in self.admin.read_all() if with_links or event.type != "$>"])

    async def command(self, *words, stdin=b""):
        clock = trio.lowlevel.current_clock()
        clock.autojump_threshold, clock.rate = math.inf, 1
        line = [sys.executable, "-m", "trio_extreme", *words]
        done = await trio.run_process(line, stdin=stdin, capture_stdout=True, capture_stderr=True, check=False)
        clock.autojump_threshold, clock.rate = 0, 0
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout

    def count(self):
        """Return how many mails are missed, repeated or unwanted, and out of order."""
        firsts = list(dict.fromkeys(self.sent))
        extra = sum(times - (serial in self.wanted) for serial, times in Counter(self.sent).items())
        return len(self.wanted - set(firsts)), extra, sum(a > b for a, b in pairwise(firsts))


@asynccontextmanager
async def open_shop(server, source, *, repeats=0):
    """Yield a shop without a server. In the end, no mail may be missed or out of order."""
    async with trio.open_nursery() as nursery:
        shop = Shop(server, source, nursery)
        yield shop
        await shop.stop()
    assert shop.errors == []
    missed, extra, disordered = shop.count()
    assert (missed, disordered) == (0, 0)
    assert extra <= repeats
