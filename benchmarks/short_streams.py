"""`python -m benchmarks.short_streams`: reads of a short stream over TCP, compared with photon-pump, by the clock.

An embedded node runs in another process, and a relay in a third delays the traffic of the distant rows. The clients run
alternately. `nox -s compare` installs photon-pump. Without it, only the library is measured.
"""

import argparse
import json
import subprocess
import time
from statistics import median

import trio

from benchmarks.compare import commands
from benchmarks.connecting import settings
from benchmarks.peer import running
from trio_extreme import NewEvent, blocking, open_connection

LENGTHS = (5, 20, 100)
_SIZE = 256
_READS = 20
"""The reads of one round. `sides/photon.py` has the same number."""
_DELAY = 0.03
_PATIENCE = 60
"""Seconds for one round of photon-pump."""


async def _time_library(port: int, length: int, options: dict[str, int]) -> float:
    async with open_connection(settings(port).replace(**options)) as conn:
        began = time.perf_counter()
        for _ in range(_READS):
            assert sum([len(event.data) async for event in conn.read_stream(f"short-{length}")]) == length * _SIZE
        return time.perf_counter() - began


def _time_photon(port: int, length: int) -> float:
    command = [*commands()["photon"], "short_stream", str(port), str(length), str(_SIZE)]
    return float(json.loads(subprocess.check_output(command, timeout=_PATIENCE))["seconds"])


def _measure(port: int, length: int, rounds: int) -> list[str]:
    """Return the cells of a row."""
    default = []
    enlarged = []
    photon = []
    for _ in range(rounds):
        default.append(trio.run(_time_library, port, length, {}))
        enlarged.append(trio.run(_time_library, port, length, {"first_page_size": 128}))
        if "photon" in commands():
            photon.append(_time_photon(port, length))
    cells = [f"{median(seconds) / _READS * 1000:.1f}" for seconds in (default, enlarged, photon) if seconds]
    if not photon:
        return [*cells, "not measured", "", ""]
    for seconds in (default, enlarged):
        ratios = [theirs / ours for ours, theirs in zip(seconds, photon, strict=True)]
        cells.append(f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    return cells


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.short_streams", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="how often each client runs (default %(default)s)")
    rounds = parser.parse_args().rounds
    print(
        "| server | events | default, ms | `first_page_size=128`, ms | photon-pump, ms "
        "| default, times as fast | `first_page_size=128`, times as fast |"
    )
    print("|---" + "|--:" * 6 + "|")
    with (
        running("benchmarks.serving") as (local, _),
        running("benchmarks.grpc_clients", f"--relay={local}", f"--delay={_DELAY}") as (distant, _),
    ):
        with blocking.open_connection(settings(local)) as conn:
            for length in LENGTHS:
                conn.append(f"short-{length}", [NewEvent("Noted", b"x" * _SIZE) for _ in range(length)])
        for server, port in (("on loopback", local), (f"{_DELAY * 1000:g} ms away", distant)):
            for length in LENGTHS:
                print("|", " | ".join([server, str(length), *_measure(port, length, rounds)]), "|", flush=True)


if __name__ == "__main__":
    _main()
