"""`python -m benchmarks.tracing`: what OpenTelemetry's instrumentation of psycopg costs a rebuild.

The SDK records each span, and exports none.
"""

import argparse
from functools import partial
from statistics import median

from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
from opentelemetry.sdk.trace import TracerProvider

from benchmarks.grpc_works import Times
from benchmarks.read_models import measure, ratios_of, running_node
from benchmarks.rebuilds import Rebuild, in_postgres, run_listener
from tests.support.postgres import running_postgres
from trio_extreme import aio


def _run_traced(method: str, work: Rebuild, times: Times) -> None:
    instrumentor = PsycopgInstrumentor()
    instrumentor.instrument(tracer_provider=TracerProvider())
    try:
        run_listener(aio, method, work, times)
    finally:
        instrumentor.uninstrument()


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tracing", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--events", type=int, default=2000)
    arguments = parser.parse_args()
    print("| the handler calls | with tracing, µs | without, µs | ratio |\n|---|--:|--:|--:|")
    with running_node() as url, running_postgres() as server:
        work = Rebuild(url, in_postgres(server.dsn), arguments.events)
        for method in "execute", "defer":
            sides = measure(work, arguments.rounds, partial(_run_traced, method), partial(run_listener, aio, method))
            traced, plain = (1e6 * median(times.processor) / work.events for times in sides)
            ratios = ratios_of(*sides)
            spread = f"{median(ratios):.1f} ({min(ratios):.1f} to {max(ratios):.1f})"
            print(f"| `db.{method}` | {traced:.0f} | {plain:.0f} | {spread} |")


if __name__ == "__main__":
    _main()
