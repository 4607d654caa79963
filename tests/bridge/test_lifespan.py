"""`aio.lifespan` in this process, with real signals. tests/examples/test_lifespan.py runs it in real servers."""

import asyncio
import inspect
import multiprocessing
import signal
import warnings
from contextlib import asynccontextmanager, suppress

import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from tests.support.bridge_apis import wait_until
from trio_extreme import MemoryCheckpoints, NewEvent, aio, blocking

# Newer releases of Starlette prefer another HTTP client to httpx.
with warnings.catch_warnings(action="ignore"):
    from starlette.testclient import TestClient

SIGNALS = [signal.SIGTERM, signal.SIGINT]
SECRET = "data of an event"


@pytest.fixture(autouse=True)
def signals():
    """The signals that have reached the handlers of an imagined server."""
    received = []

    def handle(number, _frame):
        received.append(number)

    previous = {number: signal.signal(number, handle) for number in SIGNALS}
    yield received
    for number, handler in previous.items():
        signal.signal(number, handler)


@pytest.fixture
def closed():
    return []


@pytest.fixture
def resource(closed):
    @asynccontextmanager
    async def open_resource(name):
        try:
            yield
        finally:
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            closed.append(name)

    return open_resource


@pytest.fixture
def listening(event_store_server):
    """A function that returns a block with a listener, which fails at its first event."""

    async def handle(_event):
        raise LookupError(SECRET)

    @asynccontextmanager
    async def listen():
        conn = aio.open_connection(event_store_server.settings)
        async with conn, aio.run_listeners(aio.Listener(conn, "orders", handle, checkpoints=MemoryCheckpoints())):
            yield conn

    return listen


async def forever():
    async with asyncio.timeout(30):
        await asyncio.Event().wait()


async def fail_listener(conn):
    await conn.append("orders", NewEvent("Placed"))
    await forever()


def serve(lifespan, body=lambda _: forever()):
    """Run a lifespan in a task of its own, as a server does."""

    async def run():
        async with lifespan(None) as state:
            return await body(state)

    async def main():
        return await asyncio.create_task(run())

    return asyncio.run(main())


def exit_code_of(lifespan):
    with pytest.raises(SystemExit) as raised:
        serve(lifespan, lambda _: pytest.fail("the server was told to serve"))
    return raised.value.code


def messages(caplog):
    return [record.getMessage().partition("\n")[0] for record in caplog.records if record.module == "lifespan"]


# --- without a failure or a signal


def test_the_application_and_the_state_are_passed_on_and_each_start_is_new(signals, caplog):
    @aio.lifespan
    async def lifespan(app):  # noqa: ASYNC900 - a context manager
        """Count."""
        steps.append(app)
        yield {"steps": len(steps)}
        steps.append("ended")

    steps = []
    app = Starlette(routes=[Route("/", lambda request: JSONResponse(request.state.steps))], lifespan=lifespan)
    for expected in (1, 3):
        with TestClient(app) as client:
            assert client.get("/").json() == expected
    assert steps == [app, "ended", app, "ended"]
    assert (lifespan.__name__, inspect.getdoc(lifespan)) == ("lifespan", "Count.")
    assert (signals, caplog.text) == ([], "")


@pytest.mark.parametrize("number", SIGNALS)
def test_after_the_start_up_signals_belong_to_the_server(number, signals):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        yield

    async def body(_):
        signal.raise_signal(number)
        await asyncio.sleep(0.01)
        return signal.getsignal(number)

    handler = signal.getsignal(number)
    assert serve(lifespan, body) is handler
    assert signals == [number]


@pytest.mark.parametrize("is_ignored", [False, True])
def test_a_handler_that_the_start_up_installs_stays_and_can_call_the_previous_one(signals, monkeypatch, is_ignored):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        previous = signal.signal(signal.SIGTERM, lambda *args: (signals.append("own"), previous(*args)))
        yield

    async def body(_):
        send(signal.SIGTERM)
        await asyncio.sleep(0.01)

    send = signal.raise_signal
    monkeypatch.setattr(signal, "raise_signal", lambda number: signals.append(signal.getsignal(number)))
    if is_ignored:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    serve(lifespan, body)
    assert signals == ["own", signal.SIG_IGN if is_ignored else signal.SIGTERM]


def test_a_handler_that_python_has_not_installed_is_left_alone(monkeypatch):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        yield real(signal.SIGTERM)

    real = signal.getsignal
    monkeypatch.setattr(signal, "getsignal", lambda _: None)
    handler = real(signal.SIGTERM)
    assert serve(lifespan, lambda state: asyncio.sleep(0, state)) is handler


# --- failures


def test_a_failed_listener_is_logged_without_its_message_and_sigterm_follows_the_closing(
    listening, resource, closed, caplog
):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        async with resource("pool"), listening() as conn:
            yield conn  # noqa: ASYNC119 - a context manager

    signal.signal(signal.SIGTERM, lambda number, _: closed.append(number))
    with pytest.raises(LookupError, match=SECRET):
        serve(lifespan, fail_listener)
    assert closed == ["pool", signal.SIGTERM]
    assert messages(caplog) == ["the lifespan has failed with LookupError; SIGTERM stops the server"]
    assert "in handle\n" in caplog.records[-1].getMessage()
    assert SECRET not in caplog.text


def test_the_server_also_stops_if_the_program_catches_the_error(listening, signals, caplog):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        with suppress(LookupError):
            async with listening() as conn:
                yield conn  # noqa: ASYNC119 - a context manager

    serve(lifespan, fail_listener)
    assert signals == [signal.SIGTERM]
    assert messages(caplog) == ["the lifespan has ended early; SIGTERM stops the server"]


@pytest.mark.parametrize("kind", [LookupError, BaseException])
def test_a_failed_task_of_the_program_stops_the_server(signals, kind):
    async def fail():
        raise kind

    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())
            yield  # noqa: ASYNC101, ASYNC119 - a context manager

    with pytest.raises(BaseExceptionGroup):
        serve(lifespan)
    assert signals == [signal.SIGTERM]


def test_under_testclient_a_failed_listener_is_an_ordinary_exception(listening, event_store_server, signals, caplog):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        async with listening():
            yield  # noqa: ASYNC119 - a context manager

    def use_client():
        with TestClient(Starlette(lifespan=lifespan)), blocking.open_connection(event_store_server.settings) as conn:
            conn.append("orders", NewEvent("Placed"))
            wait_until(lambda: messages(caplog))

    with pytest.raises(LookupError, match=SECRET):
        use_client()
    assert signals == []


def test_without_a_handler_no_signal_is_sent(listening, signals, monkeypatch, caplog):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        async with listening() as conn:
            yield conn  # noqa: ASYNC119 - a context manager

    monkeypatch.setattr(signal, "raise_signal", signals.append)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with pytest.raises(LookupError, match=SECRET):
        serve(lifespan, fail_listener)
    assert signals == []
    assert messages(caplog)[0].endswith("no server is stopped, because the process has no handler for SIGTERM")


def test_a_worker_without_a_handler_exits_after_the_outer_lifespans_have_ended(
    listening, resource, closed, monkeypatch
):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        async with listening() as conn:
            yield conn  # noqa: ASYNC119 - a context manager

    async def run():
        with suppress(LookupError):
            async with resource("outer"), lifespan(None) as conn:
                await fail_listener(conn)

    async def main():
        await asyncio.gather(run(), forever())

    monkeypatch.setattr(multiprocessing, "parent_process", object)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with pytest.raises(SystemExit, match="1"):
        asyncio.run(main())
    assert closed == ["outer"]


@pytest.mark.parametrize("moment", ["start-up", "serving", "shutdown"])
@pytest.mark.parametrize("kind", [TimeoutError, asyncio.CancelledError])
def test_other_errors_and_cancellations_are_left_to_the_server(signals, caplog, moment, kind):
    async def reach(now):
        if now == moment:
            raise kind

    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        await reach("start-up")
        yield
        await reach("shutdown")

    handler = signal.getsignal(signal.SIGTERM)
    with pytest.raises(kind):
        serve(lifespan, lambda _: reach("serving"))
    assert (signals, caplog.text, signal.getsignal(signal.SIGTERM)) == ([], "", handler)


def test_a_cancellation_does_not_hide_the_error_of_a_start_up():
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        asyncio.current_task().cancel()
        raise LookupError
        yield

    with pytest.raises(LookupError):
        serve(lifespan)


# --- a signal during the start-up


def test_the_server_gets_a_cancellation_that_names_the_signal():
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        signal.raise_signal(signal.SIGTERM)
        yield

    async def main():
        with pytest.raises(asyncio.CancelledError) as raised:
            await lifespan(None).__aenter__()
        seen.append(str(raised.value))

    seen = []
    with pytest.raises(SystemExit):
        asyncio.run(main())
    assert seen == ["SIGTERM has ended the start-up"]


@pytest.mark.parametrize("number", SIGNALS)
@pytest.mark.parametrize("reaction", ["waits", "awaits nothing", "swallows"])
def test_a_signal_closes_the_resources_and_exits(resource, closed, signals, number, reaction, *, caplog):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        async with resource("pool"):
            signal.raise_signal(number)
            if reaction == "waits":
                await forever()
            elif reaction == "swallows":
                with suppress(asyncio.CancelledError):
                    await forever()
            yield  # noqa: ASYNC119 - a context manager

    assert exit_code_of(lifespan) == 0
    assert (closed, signals) == (["pool"], [number])
    assert messages(caplog) == [f"{number.name} has ended the start-up, so the process exits"]


@pytest.mark.parametrize("handler", [signal.SIG_DFL, signal.SIG_IGN])
def test_a_signal_without_a_handler_also_closes_the_resources(resource, closed, handler):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        async with resource("pool"):
            signal.raise_signal(signal.SIGTERM)
            await forever()
            yield  # noqa: ASYNC119 - a context manager

    signal.signal(signal.SIGTERM, handler)
    assert exit_code_of(lifespan) == 0
    assert (closed, signal.getsignal(signal.SIGTERM)) == (["pool"], handler)


def test_a_second_signal_does_not_interrupt_the_closing(resource, closed, signals):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        async with resource("pool"):
            try:
                signal.raise_signal(signal.SIGINT)
                await forever()
                yield  # noqa: ASYNC119 - a context manager
            finally:
                signal.raise_signal(signal.SIGTERM)

    assert exit_code_of(lifespan) == 0
    assert (closed, signals) == (["pool"], [signal.SIGINT, signal.SIGTERM])


def test_an_error_of_the_closing_is_logged_and_is_no_failed_start_up(caplog):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        try:
            signal.raise_signal(signal.SIGTERM)
            await forever()
            yield
        finally:
            raise LookupError(SECRET)

    assert exit_code_of(lifespan) == 0
    assert messages(caplog)[0] == "the lifespan has raised LookupError while it was stopped"
    assert SECRET not in caplog.text


@pytest.mark.parametrize("decorator", [aio.lifespan, asynccontextmanager])
@pytest.mark.parametrize("is_waiting", [True, False])
def test_the_lifespans_around_a_stopped_one_are_closed_too(resource, closed, caplog, decorator, is_waiting):
    @aio.lifespan
    async def started(_app):  # noqa: ASYNC900 - a context manager
        async with resource("started"):
            yield  # noqa: ASYNC119 - a context manager

    @aio.lifespan
    async def starting(_app):  # noqa: ASYNC900 - a context manager
        async with resource("starting"):
            signal.raise_signal(signal.SIGTERM)
            if is_waiting:
                await forever()
            yield  # noqa: ASYNC119 - a context manager

    @decorator
    async def outer(app):  # noqa: ASYNC900 - a context manager
        async with resource("outer"), started(app), starting(app):
            yield  # noqa: ASYNC119 - a context manager

    assert exit_code_of(outer) == 0
    assert closed == ["starting", "started", "outer"]
    assert messages(caplog) == ["SIGTERM has ended the start-up, so the process exits"]


def test_ctrl_c_in_the_main_task_of_asyncio_run_is_a_keyboard_interrupt(resource, closed):
    @aio.lifespan
    async def lifespan(_app):  # noqa: ASYNC900 - a context manager
        async with resource("pool"):
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
            await asyncio.sleep(30)
            yield  # noqa: ASYNC119 - a context manager

    async def main():
        async with lifespan(None):
            pass

    signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
    assert closed == ["pool"]
