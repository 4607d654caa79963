"""Each store for PostgreSQL with each of its drivers, behind the same methods. Packages are imported when used."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager, suppress
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support.bridge_apis import AIO, BLOCKING, PATIENCE, wait_until
from trio_extreme import ListenerState, PostgresCheckpoints, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints


class Own:
    """`PostgresCheckpoints`. An address is a URL or, to change the password, a function that returns one."""

    def __init__(self, face):
        self.face = face

    def store(self, address, **options):
        return PostgresCheckpoints(address, **options)

    async def execute(self, db, sql):
        await self.face.do(db.execute(sql))

    @asynccontextmanager
    async def savepoint(self, db):
        await self.execute(db, "SAVEPOINT before")
        try:
            yield
        except Exception:
            await self.execute(db, "ROLLBACK TO before")  # noqa: ASYNC120 - no Trio
            raise


class Alchemy:
    def __init__(self, face, driver):
        self.face = face
        self._driver = driver

    def engine(self, address, **options):
        from sqlalchemy import create_engine, event, make_url  # noqa: PLC0415 - see above

        url = make_url(address() if callable(address) else address)
        url = url.set(drivername=f"{url.drivername}+{self._driver}")
        if self.face is AIO:
            from sqlalchemy.ext.asyncio import create_async_engine as create_engine  # noqa: PLC0415 - see above
        engine = create_engine(url, **options)

        def ask_for_password(_dialect, _record, _args, parameters):
            parameters["password"] = make_url(address()).password

        if callable(address):
            event.listen(getattr(engine, "sync_engine", engine), "do_connect", ask_for_password)
        return engine

    def store(self, address, **options):
        from sqlalchemy import NullPool  # noqa: PLC0415 - see above

        # Nobody disposes of this engine.
        return SqlAlchemyCheckpoints(self.engine(address, poolclass=NullPool), **options)

    async def execute(self, db, sql):
        from sqlalchemy import text  # noqa: PLC0415 - see above

        await self.face.do(db.execute(text(sql)))

    def savepoint(self, db):
        return self.face.block(db.begin_nested())


class _Password:
    """Django passes it on, and psycopg asks for its text at each login."""

    def __init__(self, address):
        self._address = address

    def __str__(self):
        return conninfo_to_dict(self._address())["password"]


class Django:
    face = BLOCKING

    def alias(self, address, **more):
        import django  # noqa: PLC0415 - see above
        from django.conf import settings  # noqa: PLC0415 - see above
        from django.db import connections  # noqa: PLC0415 - see above

        if not settings.configured:
            settings.configure(LOGGING_CONFIG=None)
            django.setup()
        url = address() if callable(address) else address
        if url.startswith("sqlite"):
            database = {"ENGINE": "django.db.backends.sqlite3", "NAME": url.removeprefix("sqlite:///")}
        elif url.startswith("mysql"):
            import pymysql  # noqa: PLC0415 - see above

            pymysql.install_as_MySQLdb()
            parts = urlsplit(url)
            database = {"ENGINE": "django.db.backends.mysql", "NAME": parts.path[1:], "HOST": parts.hostname}
            database |= {"PORT": parts.port, "USER": parts.username, "PASSWORD": parts.password}
        else:
            options = conninfo_to_dict(url) | more.pop("OPTIONS", {})
            if callable(address):
                options["password"] = _Password(address)
            database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
        alias = uuid4().hex
        connections.settings[alias] = connections.configure_settings({"default": database | more})["default"]
        return alias

    def store(self, address, **options):
        return DjangoCheckpoints(self.alias(address), **options)

    async def execute(self, db, sql):
        from django.db import connections  # noqa: PLC0415 - see above

        # As a model finds its connection.
        with connections[db.alias].cursor() as cursor:
            cursor.execute(sql)

    def savepoint(self, db):
        from django.db import transaction  # noqa: PLC0415 - see above

        return self.face.block(transaction.atomic(db.alias))


DRIVERS = {
    "own-aio": Own(AIO),
    "own-blocking": Own(BLOCKING),
    "asyncpg": Alchemy(AIO, "asyncpg"),
    "async-psycopg": Alchemy(AIO, "psycopg"),
    "psycopg": Alchemy(BLOCKING, "psycopg"),
    "psycopg2": Alchemy(BLOCKING, "psycopg2"),
    "django": Django(),
}
ALCHEMY = ["asyncpg", "async-psycopg", "psycopg", "psycopg2"]
LENDING = [*ALCHEMY, "django"]
MYSQL_DRIVERS = {
    "pymysql": Alchemy(BLOCKING, "pymysql"),
    "connector": Alchemy(BLOCKING, "mysqlconnector"),
    "aiomysql": Alchemy(AIO, "aiomysql"),
    "django": Django(),
}


def each_driver(names=DRIVERS):
    """Parametrize a test with `driver`."""
    return pytest.mark.parametrize("driver", [DRIVERS[name] for name in names], ids=list(names))


def inserting(driver):
    """Return a handler that adds the number of its event to the table `seen`."""

    async def insert(event, db):
        await driver.execute(db, f"INSERT INTO seen VALUES ({event.number})")  # noqa: S608 - a number

    return insert


def handlers_of(driver, handle):
    handlers = driver.face.module.Handlers()
    handlers.otherwise(driver.face.function(handle))
    return handlers


class Replica:
    """A listener to `people` in a thread of its own, through the driver's face."""

    def __init__(self, driver, settings, store, handle, **options):
        self.face = face = driver.face
        self._conn = face.module.open_connection(settings)
        handlers = handlers_of(driver, handle)
        self.listener = face.module.Listener(self._conn, "people", handlers, checkpoints=store, **options)
        self.error = self.loop = None
        self._has_django = isinstance(driver, Django)
        self._scope = blocking.CancelScope()
        self._is_ready = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        assert self._is_ready.wait(PATIENCE)

    @property
    def status(self):
        return self.listener.status

    def until(self, condition):
        """Wait for a condition, and raise the listener's error if it ends before."""
        wait_until(lambda: self.error is not None or condition())
        if self.error is not None:
            raise self.error

    def until_in(self, state):
        self.until(lambda: self.status.state is state)

    def until_at(self, number):
        self.until(lambda: self.status.place == number and self.status.state is ListenerState.LIVE)

    def until_failed(self):
        self._thread.join(PATIENCE)
        return self.error

    def call(self, method, *args):
        """Call a method of the listener, where its face needs that."""
        result = getattr(self.listener, method)(*args)
        return result if self.loop is None else asyncio.run_coroutine_threadsafe(result, self.loop).result(PATIENCE)

    def stop(self):
        self._scope.cancel()
        if self.loop is not None:
            with suppress(RuntimeError):
                self.loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join(PATIENCE)
        assert not self._thread.is_alive()

    def _run(self):
        try:
            if self.face is AIO:
                asyncio.run(self._run_on_loop())
            else:
                with self._conn, self._scope:
                    self._is_ready.set()
                    self.listener.run()
        except Exception as error:  # noqa: BLE001 - the test looks at it
            self.error = error
        finally:
            if self._has_django:
                from django.db import connections  # noqa: PLC0415 - see above

                # Django leaves a connection with `CONN_MAX_AGE` open when its thread ends.
                connections.close_all()

    async def _run_on_loop(self):
        self.loop, self._task = asyncio.get_running_loop(), asyncio.current_task()
        with suppress(asyncio.CancelledError):
            async with self._conn:
                self._is_ready.set()
                await self.listener.run()


@contextmanager
def replicas(driver, settings, address):
    """Yield a function that starts a `Replica`. All are stopped after the block."""
    started = []

    def start(handle=None, *, store=None, driver=driver, timeout=10, **options):
        store = store or driver.store(address, timeout=timeout)
        started.append(Replica(driver, settings, store, handle or inserting(driver), **options))
        return started[-1]

    try:
        yield start
    finally:
        for replica in started:
            replica.stop()
