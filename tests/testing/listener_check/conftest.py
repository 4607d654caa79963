from tests.support.postgres import dsn, pgbouncer, postgres  # noqa: F401 - fixtures
