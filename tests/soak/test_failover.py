"""The masters of a cluster are killed one after another, under load and over real sockets.

With `-s` this prints how long an append takes that begins at the moment of a kill.
"""

from random import Random
from statistics import median

import pytest
import trio

from tests.soak.cluster_load import STREAMS, make_writers, settings_of, start_consumers
from tests.soak.consumers import read_codes, until
from tests.soak.ledger import OURS, Ledger
from tests.soak.writers import SoleWriter
from trio_extreme import open_connection
from trio_extreme.embedded import open_cluster

FAILOVER = 0.1
PROBED = OURS + "probed"
TIMEOUTS = {"connect_timeout": 1, "identify_timeout": 1, "attempt_timeout": 1, "operation_timeout": 15}


async def kill_masters(cluster, conn, ledger, kills):
    """Return the seconds from each kill to the first new acknowledged append."""
    random, times = Random(kills), []
    writers = make_writers(conn, ledger, random)
    probe = SoleWriter(conn, ledger, PROBED, len(writers) + 1, random)

    async def write_without_pause(writer):
        while len(times) < kills:
            await writer.write()

    async with trio.open_nursery() as nursery:
        for writer in writers:
            nursery.start_soon(write_without_pause, writer)
        for _ in range(kills):
            await trio.sleep(random.uniform(0, 0.15))
            await cluster.wait_for_master()
            killed, began = cluster.kill(), trio.current_time()
            await probe.write()
            times.append(trio.current_time() - began)
            cluster.start(killed)
    return times


@pytest.mark.parametrize("kills", [5, pytest.param(50, marks=pytest.mark.long)])
@pytest.mark.slow
async def test_failovers_lose_and_repeat_nothing(kills):
    ledger, streams = Ledger(print), (*STREAMS, PROBED)
    async with open_cluster(3, failover_time=FAILOVER, random=Random(kills)) as cluster:
        settings = settings_of(cluster, reconnect_delay=0.01, max_reconnect_delay=0.1, **TIMEOUTS)
        async with open_connection(settings) as writing, open_connection(settings) as reading:
            async with trio.open_nursery() as consumers:
                start_consumers(consumers, ledger, streams, master=reading)
                times = await kill_masters(cluster, writing, ledger, kills)
                with trio.fail_after(30):
                    await until(lambda: not ledger.behind())
                consumers.cancel_scope.cancel()
            verdict = ledger.judge(await read_codes(reading, streams))
    print(f"elections take {FAILOVER} s, appends {median(times):.3f} s (median), {max(times):.3f} s (worst)")
    assert verdict.faultless
    # Each event is delivered once from its stream and once from the log.
    assert verdict.delivered == 2 * verdict.written
    assert verdict.written >= ledger.acknowledged_events > 10 * kills
