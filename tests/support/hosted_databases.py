"""What happens to a hosted database: failovers, read-only spells, new passwords and restores."""

import subprocess

import trio

from tests.support.postgres import PASSWORD, TIMEOUT, find_programs, query
from tests.support.read_models import until

in_thread = trio.to_thread.run_sync


class Hosted:
    """The provider's side of a database. The replicas log in as `clerk`, with the address that is in a file."""

    def __init__(self, postgres, folder, random):
        self.address_file = folder / "address"
        self._postgres = postgres
        self._dump = folder / "dump"
        self._random = random

    def __enter__(self):
        self._query("CREATE ROLE clerk LOGIN SUPERUSER; ALTER ROLE clerk SET lock_timeout = 200")
        self._publish(self._change_password())
        return self

    def __exit__(self, *_):
        self._postgres.thaw()
        self._postgres.start()
        self._query("SELECT pg_promote() WHERE pg_is_in_recovery()")
        self._set_read_only("off")
        self._query("ALTER ROLE clerk NOLOGIN")
        self._postgres.clear()
        self._query("DROP ROLE clerk")

    async def fail_over(self):
        await in_thread(self._postgres.copy_to_replica)
        await self._let_work_go_on()
        await in_thread(self._postgres.fail_over)
        await self._let_work_go_on()
        await in_thread(self._query, "SELECT pg_promote()")

    async def become_read_only(self):
        self._set_read_only("on")
        await self._let_work_go_on()
        self._set_read_only("off")

    async def rotate_password(self):
        # A wrong password ends a replica that has never connected, such as one that has just been restarted.
        logins = "SELECT FROM pg_stat_activity WHERE usename = 'clerk' AND backend_start < now() - interval '1 s'"
        await until(lambda: len(self._query(logins)) >= 2, 0.1)
        password = self._change_password()
        self._query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'clerk'")
        await self._let_work_go_on()
        self._publish(password)

    async def restore(self):
        await in_thread(self._run, "pg_dump", "-Fc", "-f", self._dump)
        await self._let_work_go_on()
        await in_thread(self._run, "pg_restore", "--clean", "--section=pre-data", "--section=data", self._dump)
        # As for the indexes of a large table.
        await self._let_work_go_on()
        await in_thread(self._run, "pg_restore", "--section=post-data", self._dump)

    async def _let_work_go_on(self):
        await trio.sleep(self._random.uniform(0.3, 1.5))

    def _query(self, sql):
        return query(self._postgres.dsn, sql)

    def _run(self, program, *arguments):
        subprocess.run([find_programs() / program, "-d", self._postgres.dsn, *arguments], check=True, timeout=TIMEOUT)

    def _change_password(self):
        password = f"rotated{self._random.getrandbits(64)}"
        self._query(f"ALTER ROLE clerk PASSWORD '{password}'")
        return password

    def _publish(self, password):
        new = self.address_file.with_suffix(".new")
        new.write_text(self._postgres.dsn.replace(f"tester:{PASSWORD}", f"clerk:{password}"))
        new.replace(self.address_file)

    def _set_read_only(self, value):
        self._query(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
        self._query("SELECT pg_reload_conf()")
        while self._query("SHOW default_transaction_read_only") != [(value,)]:
            pass
