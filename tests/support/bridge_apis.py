"""Ways to write one test for both the asyncio and the blocking API, and to look at what the bridge has done.

A *face* is the object through which a test uses one of these APIs: `AIO` or `BLOCKING`. A test that has the fixture
`face` runs once with each.
"""

import asyncio
import signal
import threading
import time
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from functools import wraps
from types import SimpleNamespace

import pytest

from tests.support.helpers import new_events
from trio_extreme import START, NewEvent, PersistentSettings, aio, blocking

PATIENCE = 30
"""Seconds after which a test gives up waiting."""

DEADLINE = 75
"""Seconds for a whole test. With `PATIENCE` for its fixtures, it fails before `faulthandler_timeout` ends the run."""

NEVER_CLOSES = """
import asyncio, sys
from trio_extreme import aio, blocking

url = sys.argv[2]
conn, admin, other = blocking.open_connection(url), blocking.open_admin(url), aio.open_connection(url)
admin.users()
asyncio.run(other.ping())

def follow():
    with blocking.open_connection(url) as own, own.subscribe_persistent("people", "group") as events:
        for event in events:
            yield event
            events.ack(event)

generator = follow()
next(generator), next(generator)
"""


class Aio:
    """The face for asyncio. A test awaits each call through `do`, and passes its functions through `function`."""

    module = aio
    caller = staticmethod(asyncio.current_task)
    place = staticmethod(asyncio.get_running_loop)
    sleep = staticmethod(asyncio.sleep)
    fail_after = staticmethod(asyncio.timeout)

    def run(self, coroutine):
        async def watched():
            errors = []
            asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
            async with asyncio.timeout(DEADLINE):
                await coroutine
            assert (errors, asyncio.all_tasks()) == ([], {asyncio.current_task()})

        asyncio.run(watched())

    async def do(self, awaitable):
        return await awaitable

    def block(self, manager):
        return manager

    async def enter(self, manager):
        return await manager.__aenter__()

    async def next(self, iterator):
        return await anext(iterator)

    def each(self, iterator):
        return iterator

    def function(self, function):
        return function

    def manager(self, function):
        return asynccontextmanager(function)

    def start(self, coroutine):
        return asyncio.create_task(coroutine)

    async def join(self, task):
        return await task


class Blocking:
    """The blocking face, behind the methods of `Aio`. They block, so a coroutine that uses them never suspends."""

    module = blocking
    caller = place = staticmethod(threading.current_thread)

    def run(self, coroutine):
        try:
            coroutine.send(None)
        except StopIteration as returned:
            return returned.value
        raise AssertionError("blocking code was suspended")

    async def do(self, result):
        return result

    async def sleep(self, seconds):
        time.sleep(seconds)  # noqa: ASYNC251 - this face blocks

    def fail_after(self, seconds):
        return self.block(blocking.fail_after(seconds))

    @asynccontextmanager
    async def block(self, manager):
        with manager as value:
            yield value

    async def enter(self, manager):
        return manager.__enter__()

    async def next(self, iterator):
        return next(iterator)

    async def each(self, iterator):  # noqa: ASYNC900 - it holds nothing
        for item in iterator:
            yield item

    def function(self, function):
        return wraps(function)(lambda *args: self.run(function(*args)))

    def manager(self, function):
        @contextmanager
        def plain(*args):
            inner = asynccontextmanager(function)(*args)
            value = self.run(inner.__aenter__())
            try:
                yield value
            except BaseException as error:  # noqa: ASYNC103 - it is passed on
                if not self.run(inner.__aexit__(type(error), error, error.__traceback__)):
                    raise
            else:
                self.run(inner.__aexit__(None, None, None))

        return plain

    def start(self, coroutine):
        return in_thread(self.run, coroutine)

    async def join(self, future):
        return future.result(PATIENCE)


AIO, BLOCKING = Aio(), Blocking()


@contextmanager
def alarm_after(seconds):
    """Fail if blocking code takes too long. A cancel scope would change the calls that are tested."""
    if not hasattr(signal, "SIGALRM"):
        # On Windows, only `faulthandler_timeout` ends such a test.
        yield
        return
    previous = signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"the test has not ended after {seconds} seconds"))
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, previous)


def in_face(test):
    """Run a coroutine function as a test, in the way of its argument `face`, or else under asyncio."""

    @wraps(test)
    def run(**fixtures):
        face = fixtures.get("face", AIO)
        with alarm_after(DEADLINE) if face is BLOCKING else nullcontext():
            return face.run(test(**fixtures))

    return run


def in_thread(function, *args):
    """Return a future for the outcome of a call in a new thread."""
    future = Future()

    def run():
        try:
            future.set_result(function(*args))
        except BaseException as error:  # noqa: ASYNC103, BLE001 - the test raises it
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def opened(face, settings):
    return face.block(face.module.open_connection(settings))


async def until(face, condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, "the condition never came true"
        await face.sleep(0.001)


def wait_until(condition):
    BLOCKING.run(until(BLOCKING, condition))


async def start(face, listener):
    """Run a listener in the background. Return its task or future once it has started."""
    started = []

    async def run():
        await face.do(listener.run(task_status=SimpleNamespace(started=lambda: started.append(True))))

    task = face.start(run())
    await until(face, lambda: started or task.done())
    return task


async def cancel(task):
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


@asynccontextmanager
async def running(face, listener):
    """Run a listener in the background during the block. Yield its task or future, and cancel it at the end."""
    scope, started = blocking.CancelScope(), []

    async def run():
        with scope:
            await face.do(listener.run(task_status=SimpleNamespace(started=lambda: started.append(True))))

    task = face.start(run())
    try:
        await until(face, lambda: started or task.done())
        yield task
    finally:
        scope.cancel()
        await (cancel(task) if face is AIO else face.join(task))  # noqa: ASYNC102 - no Trio


def trio_threads():
    return [thread for thread in threading.enumerate() if thread.name == "trio_extreme"]


def write(settings, count, *, group=False, **options):
    """Append events to "people", which gets the group "group" if that is asked for."""
    with blocking.open_connection(settings) as conn:
        if group:
            conn.create_persistent("people", "group", PersistentSettings(start_from=START, **options))
        conn.append("people", new_events(count))


def rest_of_group(settings):
    """Return the numbers of the events that the group would deliver again, and of those that it has parked."""
    with blocking.open_admin(settings) as admin:
        wait_until(lambda: not admin.group("people", "group").connections)
    with blocking.open_connection(settings) as conn, blocking.fail_after(PATIENCE):
        # The node delivers retries before new events.
        last = conn.append("people", NewEvent("last")).last
        with conn.subscribe_persistent("people", "group", in_flight=1000) as events:
            rest = sorted(iter(lambda: next(events).number, last))
        parked = conn.read_stream("$persistentsubscription-people::group-parked", missing_ok=True)
        return rest, [event.number for event in parked]


def store_for(face, *, delay=lambda: 0):
    """Return a user's transactional store. Its `db` is a list of rows, and its `log` has each step with its caller."""

    class Store(face.module.TransactionalCheckpoints):
        def __init__(self):
            self.rows, self.checkpoint, self.log, self.open = [], None, [], 0

        async def step(self, name):
            self.log.append((name, face.caller()))
            if seconds := delay():
                await face.sleep(seconds)

        @face.function
        async def load(self, name):
            await self.step("load")
            return self.checkpoint

        @face.manager
        async def begin(self, name):  # noqa: ASYNC900 - a context manager
            await self.step("begin")
            db = SimpleNamespace(rows=list(self.rows), checkpoint=self.checkpoint)
            self.open += 1
            try:
                yield db
                await self.step("commit")
                self.rows, self.checkpoint = db.rows, db.checkpoint
            except BaseException:
                self.log.append(("rollback", face.caller()))
                raise
            finally:
                self.open -= 1

        @face.function
        async def replace(self, db, name, checkpoint):
            await self.step("replace")
            before, db.checkpoint = db.checkpoint, checkpoint
            return before

    return Store()


def handled_by(checkpoint):
    """Return how many events of a stream this checkpoint stands for."""
    return 0 if checkpoint is None else int(checkpoint.partition("@")[0]) + 1


async def compute():
    while True:
        end = time.perf_counter() + 0.002
        while time.perf_counter() < end:
            pass
        await asyncio.sleep(0)
