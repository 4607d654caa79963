"""Notices that `setup` has changed its own session, which other connections would not inherit. Everything blocks.

The server is asked, because the change can be in a DO block or a routine. Only a commit shows whether a change lasts:
it undoes SET LOCAL, and drops a table that has ON COMMIT DROP.
"""

import re

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.checkpoints.sql.postgres import configure
from trio_extreme.checkpoints.sql.postgres.batches import fetch_if_allowed
from trio_extreme.checkpoints.sql.setup_runs import changes_connection

_NAMED_SETTINGS = """
    SELECT word, current_setting(word, true) FROM unnest(string_to_array(%s, ' ')) AS word
    WHERE current_setting(word, true) <> ''
"""
# `pg_settings` lacks the role, and settings such as `app.tenant`. Their names are taken from the SQL.
_SETTINGS = f"""
    SELECT name, setting FROM pg_settings WHERE source = 'session' AND name <> 'transaction_isolation'
    UNION ALL {_NAMED_SETTINGS} AND word NOT IN (SELECT name FROM pg_settings)
"""  # noqa: S608 - constants
_DOTTED_NAME = re.compile(r"[\w$]+(?:\.[\w$]+)+")
_TEMPORARY_OBJECTS = """
    SELECT pg_describe_object(classid, objid, 0) FROM pg_depend
    WHERE refclassid = CAST('pg_namespace' AS regclass) AND refobjid = pg_my_temp_schema()
"""

_FOR_SETUP_ONLY = "If only setup needs them, write SET LOCAL, or undo them at the end of setup"


class SessionChanges:
    """The changes that one `setup` has made to its session. `code` is its SQL, with that of the routines it names."""

    def __init__(self, connection: Connection, code: str) -> None:
        self._connection = connection
        self._code = code.lower()
        self._words = " ".join({"role", "session_authorization", *_DOTTED_NAME.findall(self._code.replace('"', ""))})
        self._before: dict[str, str] = {}
        # What has changed, with its former value.
        self._changed: dict[str, str | None] = {}

    @property
    def need_commit(self) -> bool:
        """Whether something has changed that the commit may undo."""
        return bool(self._changed)

    def begin(self) -> None:
        """Call this before each run of `setup`."""
        self._before = self._read()

    def end(self, commands: set[str]) -> None:
        """Call this after each run. Raises `InvalidArgument` for a change that no commit undoes."""
        if "LOAD" in commands:
            raise changes_connection("the library that it loads")
        if configure.has_prepared(self._connection, commands):
            raise changes_connection("the statements that it prepares", _FOR_SETUP_ONLY)
        after = self._read()
        for name in self._before.keys() | after.keys():
            # The store limits the waits of `setup` with this setting.
            is_ours = name == "the setting lock_timeout" and "lock_timeout" not in self._code
            if self._before.get(name) != after.get(name) and not is_ours:
                self._changed.setdefault(name, self._before.get(name))

    def reject_lasting(self) -> None:
        """Raise `InvalidArgument` if a change has outlasted the commit."""
        state = self._read()
        if lasting := sorted(name for name, before in self._changed.items() if state.get(name) != before):
            raise changes_connection(", ".join(lasting), _FOR_SETUP_ONLY)

    def _read(self) -> dict[str, str]:
        connection = self._connection
        settings, objects = fetch_if_allowed(connection, (_SETTINGS, self._words), (_TEMPORARY_OBJECTS,))
        if not settings:
            # This role may not read `pg_settings`.
            shown = [(name, value) for name, value, _ in connection.fetch("SHOW ALL") if "." not in name]
            settings = [each for each in shown if each[0] != "transaction_isolation"]
            settings += connection.fetch(_NAMED_SETTINGS, self._words)
        state = {f"the setting {name}": value for name, value in settings}
        return state | {f"the temporary {name}": "" for (name,) in objects}
