"""While events are not applied, `doctor --strict` fails and names the cause. Afterwards it passes again.

Each incident meets each arrangement of replicas, on PostgreSQL. The independent check appends an event, and looks in
the read model. `doctor` connects to a healthy server of its own, so only the listeners' status can make it fail.
"""

from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import count

import psycopg
import pytest
import trio

from tests.cli.shell import PROGRAM
from tests.support.postgres import query
from tests.support.read_models import until
from trio_extreme import DeadLetter, Listener, NewEvent, PostgresCheckpoints, open_connection, run_listeners
from trio_extreme.embedded import open_node
from trio_extreme.listeners.dead_letters import monitor
from trio_extreme.listeners.service import members, publishing

pytestmark = pytest.mark.postgres

STREAM = "orders"
ARRANGEMENTS = {"one replica": (1, {}), "standbys": (3, {"standby": True}), "partitions": (2, {"partitions": 4})}
PROBE = "probe"


class Service:
    """Replicas with one read model, behind a proxy. Events of the type "Bad" fail while `is_broken`."""

    def __init__(self, postgres, node, doctors_node):
        self.postgres, self.node, self.dsn = postgres, node, postgres.dsn
        self.proxy = node.faults.proxy()
        self.is_broken = False
        #: While this event is unset, handlers wait for it: all of them, or with `is_broken` those of "Bad".
        self.gate = None
        self.has_waiting_handler = False
        self.blocks, self.listeners = [], []
        self._doctors_url = doctors_node.connection_string
        self._probes = count()

    async def handle(self, event, db):
        if self.gate is not None and (event.type == "Bad" or not self.is_broken):
            self.has_waiting_handler = True
            await self.gate.wait()
        if event.type == "Bad" and self.is_broken:
            raise KeyError
        await db.execute("INSERT INTO seen VALUES (%s)", [event.type])

    async def append(self, type, node=None):
        node = node or self.node
        async with open_connection(node.settings, connect=node.connect) as conn:
            await conn.append(STREAM, NewEvent(type))

    async def probe(self, node=None):
        """Append an event. Return a function that tells whether it was applied."""
        name = f"{PROBE} {next(self._probes)}"
        await self.append(name, node)
        return lambda: bool(query(self.dsn, "SELECT 1 FROM seen WHERE type = %s", [name]))

    async def doctor(self, *options):
        """Return the exit code of `doctor --strict`, and what it says."""
        command = [*PROGRAM, "doctor", "--strict", self._doctors_url, "--postgres", self.dsn, *options]
        result = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
        return result.returncode, (result.stdout + result.stderr).decode()

    async def until_doctor(self, code, words="", *options):
        with trio.move_on_after(30):
            while (found := await self.doctor(*options))[0] != code or words not in found[1]:  # noqa: ASYNC110 - a command
                await trio.sleep(0.1)
        assert (found[0], words in found[1]) == (code, True), found[1]


@dataclass
class Incident:
    """What `doctor` has to say, whether the probe's event is applied, and whether the replicas stay ready."""

    words: str
    is_applied: object = None
    is_ready: bool = True
    options: tuple = ()


@asynccontextmanager
async def server_down(service):
    with service.node.faults.kill():
        yield Incident("is offline", is_ready=False)


@asynccontextmanager
async def server_frozen(service):
    with service.node.faults.pause():
        yield Incident("is offline", is_ready=False)


@asynccontextmanager
async def server_restored(service):
    for _ in range(5):
        await service.append("Placed")
    await until(await service.probe())
    async with open_node(port=None, version="26.1") as restored:
        service.proxy.switch(restored)
        service.node.faults.restart(down=0)
        yield Incident("its checkpoint belongs to another log", await service.probe(restored), is_ready=False)
        service.proxy.switch(service.node)


@asynccontextmanager
async def database_down(service):
    await trio.to_thread.run_sync(service.postgres.stop)
    await service.probe()
    yield Incident("it is unknown whether there are stalled listeners")
    await trio.to_thread.run_sync(service.postgres.start)


@asynccontextmanager
async def locked_table(service):
    with psycopg.connect(service.dsn) as migration:
        migration.execute("LOCK seen IN EXCLUSIVE MODE")
        yield Incident(f"is stuck on {STREAM}/1", await service.probe())


@asynccontextmanager
async def hanging_handler(service):
    service.gate = trio.Event()
    yield Incident(f"is stuck on {STREAM}/1", await service.probe())
    service.gate.set()


@asynccontextmanager
async def far_behind(service):
    service.gate = trio.Event()
    yield Incident("s behind (--max-lag)", await service.probe(), options=("--max-lag", "0.5"))
    service.gate.set()


@asynccontextmanager
async def slow_retry(service):
    service.is_broken = True
    await service.append("Bad")
    await service.until_doctor(1, "has 1 dead letter")
    service.gate = trio.Event()
    await until(lambda: service.has_waiting_handler)
    yield Incident("s behind (--max-lag)", await service.probe(), options=("--max-lag", "0.5"))
    service.is_broken = False
    service.gate.set()


@asynccontextmanager
async def full_queue(service):
    service.is_broken = True
    for _ in range(3):
        await service.append("Bad")
    yield Incident("has a full dead-letter queue", await service.probe())
    service.is_broken = False
    await service.listeners[0].retry_dead_letters()


INCIDENTS = [
    server_down,
    server_frozen,
    server_restored,
    database_down,
    locked_table,
    hanging_handler,
    far_behind,
    slow_retry,
    full_queue,
]


@pytest.fixture
def short_times(monkeypatch):
    monkeypatch.setattr(publishing, "_AFTER_CHANGE", 0.1)
    monkeypatch.setattr(publishing, "_SAMPLE_INTERVAL", 0.1)
    monkeypatch.setattr(publishing, "INTERVAL", 0.3)
    monkeypatch.setattr(members, "_FAILING_TIME", 0.5)
    monkeypatch.setattr("trio_extreme.cli.health._BETWEEN_LOOKS", 0.2)
    monkeypatch.setattr(monitor, "_POLL_INTERVAL", 0.2)
    monkeypatch.setattr(monitor, "MAX_ENTRIES", 2)


def combinations():
    """Yield each incident in each arrangement. `.ci/run` has time for one arrangement of each, so they take turns."""
    for turn, begin in enumerate(INCIDENTS):
        for index, arrangement in enumerate(ARRANGEMENTS):
            marks = [] if index == turn % len(ARRANGEMENTS) else [pytest.mark.long]
            yield pytest.param(begin, arrangement, marks=marks)


@pytest.mark.usefixtures("short_times")
@pytest.mark.parametrize(("begin", "arrangement"), list(combinations()))
async def test_doctor_fails_exactly_while_events_are_not_applied(postgres, dsn, monkeypatch, begin, arrangement):
    if begin is hanging_handler:
        monkeypatch.setattr(members, "FIRST_REMINDER", 1)
    replicas, options = ARRANGEMENTS[arrangement]
    if begin is server_restored:
        options = {**options, "on_ahead": "wait"}
    query(dsn, "CREATE TABLE seen (type TEXT)")
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(open_node(port=None, version="26.1"))
        service = Service(postgres, node, await stack.enter_async_context(open_node(version="26.1")))
        times = {"heartbeat_interval": 0.3, "heartbeat_timeout": 1, "attempt_timeout": 1, "max_reconnect_delay": 0.3}
        for _ in range(replicas):
            conn = await stack.enter_async_context(
                open_connection(node.settings.replace(**times), connect=service.proxy.connect)
            )
            store = PostgresCheckpoints(f"{dsn}?options=-clock_timeout%3D200")
            service.listeners.append(
                Listener(conn, STREAM, service.handle, checkpoints=store, on_error=DeadLetter(), **options)
            )
            service.blocks.append(await stack.enter_async_context(run_listeners(service.listeners[-1], grace=0)))
        await until(await service.probe())
        await service.until_doctor(0)
        async with begin(service) as incident:
            await service.until_doctor(1, incident.words, *incident.options)
            await until(lambda: all(block.is_ready == incident.is_ready for block in service.blocks))
            for _ in range(3):
                assert (await service.doctor(*incident.options))[0] == 1
            assert incident.is_applied is None or not incident.is_applied()
        await until(await service.probe())
        await service.until_doctor(0, "", *incident.options)
        await until(lambda: all(block.is_ready for block in service.blocks))
