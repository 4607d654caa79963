"""The copy, the source and the target are killed while programs write, and in the end both servers have the same."""

from contextlib import suppress
from random import Random

import pytest
import trio

from tests.support.copying import shown
from trio_extreme import ANY, Acl, NewEvent, StreamMetadata, TrioExtremeError, open_connection
from trio_extreme.copying import find_differences, open_copier
from trio_extreme.embedded import open_node

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


class Programs:
    """Write to a few streams, whatever happens to the server."""

    def __init__(self, random):
        self._random = random
        self._streams = [f"stream-{number}" for number in range(12)]

    async def run(self, conn):
        while True:
            with suppress(TrioExtremeError):
                await self._write(conn, self._random.choice(self._streams))
            await trio.sleep(self._random.expovariate(20))

    async def _write(self, conn, stream):
        random = self._random
        what = random.random()
        if what < 0.75:
            events = [NewEvent("written", random.randbytes(8)) for _ in range(random.choice((1, 1, 3, 40)))]
            await conn.append(stream, events, expected=ANY)
        elif what < 0.8:
            async for event in conn.read_stream(random.choice(self._streams), backwards=True, count=3):
                await conn.append("links", NewEvent.link(event), expected=ANY)
        elif what < 0.88:
            last = await conn.last_number(stream) or 0
            values = {
                "max_count": random.choice((None, 5)),
                "truncate_before": random.choice((None, last - 3, last + 1)),
            }
            values = {name: value for name, value in values.items() if value is None or value >= 0}
            await conn.set_metadata(stream, StreamMetadata(acl=Acl(read="$all"), custom={"n": last}, **values))
        elif what < 0.91:
            await conn.append(f"$${stream}", NewEvent("$metadata", b"{not JSON"), expected=ANY)
        elif what < 0.95:
            await conn.delete_stream(stream, expected=ANY)
        elif what < 0.97:
            await conn.scavenge()
        elif what < 0.98:
            await conn.delete_stream(stream, expected=ANY, hard=True)
            self._streams[self._streams.index(stream)] = f"{stream}-again"


async def copy(source, target, *, to_end=False):
    """Copy over new connections, as a new process would."""
    async with (
        open_connection(source.settings, connect=source.connect) as old,
        open_connection(target.settings, connect=target.connect) as new,
        open_copier(old, new) as copier,
    ):
        if not to_end:
            await trio.sleep_forever()
        await copier.caught_up()
        differences = await find_differences(old, new)
        assert not differences, differences
        assert await shown(old) == await shown(new)


@pytest.mark.parametrize("version", ["26.1", pytest.param("4.1.1", marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("kills", "seed"), [(5, 0), *(pytest.param(50, seed, marks=pytest.mark.long) for seed in (1, 2, 3, 4))]
)
async def test_nothing_is_lost_doubled_or_reordered(version, kills, seed):
    random = Random(seed)
    async with open_node(port=None) as source, open_node(version=version, port=None) as target:
        async with open_connection(source.settings, connect=source.connect) as conn, trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(Programs(random).run, conn)
            while kills > 0:
                for node in (source, target):
                    # Without latency, a mock clock only ever interrupts a copy that is idle.
                    node.faults.delay(random.choice((0.003, 0.01, 0.04)))
                count = random.choice((1, 1, 2))
                async with trio.open_nursery() as copies:
                    for _ in range(count):
                        copies.start_soon(copy, source, target)
                    await trio.sleep(random.uniform(0.2, 3))
                    while random.random() < 0.5:
                        random.choice((source, target)).faults.restart(random.uniform(0, 2))
                        kills -= 1
                        await trio.sleep(random.uniform(0.2, 4))
                    copies.cancel_scope.cancel()
                    kills -= 1
            nursery.cancel_scope.cancel()
        await copy(source, target, to_end=True)
