from tests.listeners.conftest import path, seen, version  # noqa: F401 - fixtures
from tests.support.mariadb import mariadb, mariadb_server  # noqa: F401 - likewise
from tests.support.postgres import dsn, pgbouncer, postgres, silent_host  # noqa: F401 - one server for this folder
