"""Inspects the sessions of a connection pool, such as PgBouncer."""

from contextlib import ExitStack, contextmanager

import psycopg

REFUSAL = "a pool that shares sessions, such as PgBouncer in transaction mode.*use the direct address"
LEFT_BEHIND = """
    SELECT name FROM pg_settings WHERE source = 'session' AND name <> 'application_name'
    UNION ALL SELECT statement FROM pg_prepared_statements
    UNION ALL SELECT locktype FROM pg_locks WHERE locktype = 'advisory'
"""


@contextmanager
def sessions(dsn, count):
    """Take this many sessions of the pool at once. Yield what earlier clients have left in them."""
    with ExitStack() as stack:
        clients = [stack.enter_context(psycopg.connect(dsn)) for _ in range(count)]
        yield [row for client in clients for row in client.execute(LEFT_BEHIND)]
