"""One call of a handler. It hides the differences between stores and APIs, so that each handler is written once."""

import asyncio

import sqlalchemy

from tests.checkpoints.matrix.stores import AUDIT

TRICKY = 2
"""The event at which a handler misbehaves. In a batch, there are events before and after it."""


class Call:
    """The argument of a handler of the matrix. A right handler leaves one row `(n, value)` for its event."""

    def __init__(self, cell, event, db):
        self.event = event
        self.db = db
        self.store = cell.store
        self.tags = cell.tags
        #: The state that the handler keeps from one call to the next.
        self.kept = cell.kept
        self.n = event.json()["n"]
        self.value = event.json()["value"]
        self.is_tricky = self.n == TRICKY
        #: Event 0 is the first of its batch, so its transaction may not have begun yet.
        self.is_first_try = self.n in (0, TRICKY) and cell.calls[self.n] == 1
        #: The rows of a handler without `db`. They count when it returns.
        self.rows = []
        self._cell = cell

    def statement(self, value=None):
        return f"INSERT INTO model (n, value) VALUES ({self.n}, {self.value if value is None else value})"  # noqa: S608 - numbers

    @property
    def with_placeholder(self):
        return self.statement("%s" if "postgres" in self.tags else "?")

    @property
    def driver_connection(self):
        return self.db.connection if "django" in self.tags else self.db.connection().connection

    async def do(self, result):
        """Await the result of a call, unless the API is the blocking one."""
        return await self.store.api.do(result)

    async def execute(self, sql):
        if "django" in self.tags:
            with self.db.cursor() as cursor:
                cursor.execute(sql)
        else:
            await self.do(self.db.execute(sqlalchemy.text(sql) if "alchemy" in self.tags else sql))

    async def insert(self, value=None):
        if "memory" in self.tags:
            self.rows.append((self.n, self.value if value is None else value))
        else:
            await self.execute(self.statement(value))

    async def audit(self):
        """Write to the second bind, if the store has one."""
        if self.store.second is not None:
            await self.do(self.db.execute(AUDIT.insert().values(n=self.n)))

    def fail(self, error=None):
        """Raise on purpose. The cell does not take that for an error of the library."""
        self._cell.failed_on_purpose.add(self.n)
        raise KeyError(self.n) if error is None else error

    async def fail_at_first_try(self):
        if self.is_first_try:
            self.fail()

    def start(self, coroutine):
        """Start an asyncio task that may outlive the handler. The cell waits for it at its end."""
        task = asyncio.create_task(coroutine)
        self._cell.tasks.append(task)
        return task

    def submit(self, function, *args):
        """Call a function in another thread, which may outlive the handler."""
        return self._cell.threads.submit(function, *args)
