"""A listener's status and metrics while it is offline, stuck, paused or waiting."""

import time

import pytest
import trio
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from tests.sessions.steps import always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from trio_extreme import ALL, Filter, ListenerState, MemoryCheckpoints, Skip
from trio_extreme.telemetry import observe

AN_HOUR = 3600


@pytest.fixture
def age():
    """The age of the events that are written next, in seconds."""
    return [0]


@pytest.fixture
async def node(version, autojump_clock, age, open_test_node):
    def now():
        return time.time() - age[0]

    async with open_test_node(port=None, version=version, now=now) as opened:
        yield opened


@always_both_protocols
@pytest.mark.service_user
async def test_a_listener_is_offline_while_its_server_is(conn, node, seen):
    store = MemoryCheckpoints()
    working, waiting = (listen(conn, seen, checkpoints=store, standby=True) for _ in range(2))
    async with running(working), running(waiting):
        await working.reached(await conn.append("people", new_events(1)))
        node.faults.kill()
        await trio.sleep(30)
        for status in (working.status, waiting.status):
            assert (status.state, status.lag_events, status.lag_seconds) == (ListenerState.OFFLINE, None, None)
        node.faults.start()
        await trio.sleep(30)
        assert (working.status.state, waiting.status.state) == (ListenerState.LIVE, ListenerState.WAITING)
        for status in (working.status, waiting.status):
            assert (status.place, status.end, status.lag_events, status.lag_seconds) == (0, 0, 0, 0)


@always_both_protocols
@pytest.mark.parametrize("stream", ["people", ALL])
@pytest.mark.parametrize("halt", ["server lost", "paused"])
@pytest.mark.service_user
async def test_an_old_event_that_is_handled_is_no_lag(conn, node, seen, age, *, stream, halt):
    listener = listen(conn, seen, stream, filter=Filter.by_stream("people") if stream == ALL else None)
    age[0] = AN_HOUR
    written = await conn.append("people", new_events(1))
    async with running(listener):
        await listener.reached(written)
        await trio.sleep(3)
        if halt == "paused":
            await listener.pause()
        else:
            node.faults.restart(down=2)
        lags = set()
        # The last pause before the reconnect is random, and can be the longest that the settings allow.
        for _ in range(round(10 * (5 + node.settings.max_reconnect_delay))):
            await trio.sleep(0.1)
            lags.add(listener.status.lag_seconds)
        assert lags <= {None, 0}
        assert listener.status.lag_seconds == 0


# Over gRPC the node sends a log this short at once.
@pytest.mark.parametrize("version", ["4.1.1"])
async def test_the_lag_is_known_between_the_pages_of_a_long_log(conn, node, seen, age):
    age[0] = AN_HOUR
    await conn.append("people", new_events(20))
    node.faults.delay(0.1)
    async with running(listener := listen(conn, seen, ALL, filter=Filter.by_stream("people"), page_size=2)):
        await seen.wait_for(4)
        await trio.sleep(0.01)
        assert listener.status.state is ListenerState.CATCHING_UP
        assert listener.status.lag_seconds >= AN_HOUR


@pytest.mark.parametrize("stream", ["people", ALL])
@pytest.mark.parametrize("halt", ["stuck", "stuck among others", "paused", "waiting"])
async def test_the_lag_grows_while_nothing_is_handled(conn, stream, halt, age):
    seen = Seen(seconds=lambda event: AN_HOUR if event.number == 1 else 0)
    options = {"checkpoints": MemoryCheckpoints(), "standby": True, "filter": None, "concurrency": 1}
    options |= {"filter": Filter.by_stream("people")} if stream == ALL else {}
    options |= {"concurrency": 2} if halt == "stuck among others" else {}
    working, waiting = (listen(conn, seen, stream, **options) for _ in range(2))
    listener = waiting if halt == "waiting" else working
    async with running(working), running(waiting):
        await listener.reached(await conn.append("people", new_events(1)))
        if halt == "paused":
            await listener.pause()
        await trio.sleep(3)
        assert (listener.status.lag_events, listener.status.lag_seconds) == (0, 0)
        age[0] = AN_HOUR
        await conn.append("people", new_events(1))
        age[0] = 0
        # More than a subscription buffers.
        for added, lag in ((1, 2), (1200, 1202), (5, 1207)):
            await conn.append("people", new_events(added))
            await conn.append("noise", new_events(1))
            await trio.sleep(3)
            status = listener.status
            assert (status.lag_events, status.end) == (lag, None if stream == ALL else lag)
            assert AN_HOUR <= status.lag_seconds < AN_HOUR + 600


@pytest.mark.parametrize("stream", ["people", ALL])
async def test_a_waiting_replica_knows_the_lag_of_one_that_is_busy(conn, stream):
    options = {"checkpoints": MemoryCheckpoints(), "standby": True}
    options |= {"filter": Filter.by_stream("people")} if stream == ALL else {}
    working, waiting = (listen(conn, Seen(seconds=lambda event: 0.1), stream, **options) for _ in range(2))
    await conn.append("people", new_events(60))
    async with running(working), running(waiting):
        # The events of the log are counted only for an application that reads the status.
        assert waiting.status.state is ListenerState.WAITING
        await trio.sleep(3.6)
        assert waiting.status.lag_events == pytest.approx(25, abs=10)
        assert waiting.status.lag_seconds > 0
        await trio.sleep(5)
        assert (waiting.status.lag_events, waiting.status.lag_seconds) == (0, 0)


async def test_the_log_is_counted_in_steps_and_up_to_a_limit(conn, seen, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.sources.source._COUNTED_AT_ONCE", 11)
    monkeypatch.setattr("trio_extreme.listeners.runners.lag.MAX_COUNTED", 25)
    listener = listen(conn, seen, ALL, filter=Filter.by_stream("people"), paused=True)
    written = await conn.append("people", new_events(50))
    async with running(listener):
        assert listener.status.state is ListenerState.PAUSED
        await trio.sleep(10)
        assert 25 <= listener.status.lag_events < 36
        listener.resume()
        await listener.reached(written)
        await trio.sleep(1)
        assert listener.status.lag_events == 0


@always_both_protocols
async def test_events_that_were_deleted_are_no_lag(conn, seen):
    await conn.append("people", new_events(10))
    listener = listen(conn, seen, paused=True)
    async with running(listener):
        for truncate_before, lag in ((0, 10), (7, 3), (10, 0)):
            await conn.update_metadata("people", truncate_before=truncate_before)
            await trio.sleep(3)
            assert listener.status.lag_events == lag


async def test_the_status_is_reported_as_metrics_in_another_thread(conn, seen, autojump_clock):
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader])
    working = listen(conn, seen, name="working", on_error=Skip())
    paused, unstarted = (listen(conn, Seen(), name=name, paused=True) for name in ("paused", "unstarted"))
    for listener in (working, paused, unstarted):
        observe(listener, meter_provider=provider)
    seen.errors = {1: [KeyError()]}
    async with running(working), running(paused):
        await conn.append("people", new_events(3))
        await trio.sleep(3)
        autojump_clock.autojump_threshold = AN_HOUR
        (resource,) = (await trio.to_thread.run_sync(reader.get_metrics_data)).resource_metrics
        autojump_clock.autojump_threshold = 0
    provider.shutdown()
    values = {
        (metric.name.removeprefix("trio_extreme.listener."), *point.attributes.values()): point.value
        for metric in resource.scope_metrics[0].metrics
        for point in metric.data.data_points
    }
    assert values.pop(("lag_seconds", "paused")) > 0
    assert {key: value for key, value in values.items() if value or key[0].startswith("lag")} == {
        ("lag_events", "working"): 0,
        ("lag_events", "paused"): 3,
        ("lag_seconds", "working"): 0,
        ("handled", "working"): 3,
        ("errors", "working"): 1,
        ("state", "working", "live"): 1,
        ("state", "paused", "paused"): 1,
        ("state", "unstarted", "stopped"): 1,
    }
