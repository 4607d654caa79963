"""Reports what `translate` has done: on a terminal as a table with one row for each listener, and else line by line."""

from trio_extreme.cli.moving.newer_checkpoints import NewerThanBackup
from trio_extreme.cli.moving.version_checkpoints import StoredCheckpoint
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.output import counted, notice, wants_json, write_result
from trio_extreme.cli.shared.passwords import without_given_passwords
from trio_extreme.cli.shared.tables import write_table
from trio_extreme.copying.consumers.checkpoints import HasDeadLetters
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.progress import NoCheckpoint

_RESTORE = '"Restore a backup" in docs/operations/restore.md'
_MIGRATION = '"7. Translate the checkpoints" in docs/operations/migration.md'
_IF_AHEAD = "start it over; if it has side effects, use --partial"


class Report:
    """Collects the outcome for each checkpoint. Without a store, the checkpoints themselves were given."""

    def __init__(self, *, has_store: bool, has_versions: bool, is_restore: bool) -> None:
        self._is_table = has_store and not wants_json()
        self._has_versions = has_versions
        self._is_restore = is_restore
        self._rows: list[list[str]] = []
        self._failures: list[CheckpointError | None] = []

    async def add_translated(self, given: StoredCheckpoint, text: str, set_back: str | None) -> None:
        """Note a success. `set_back` describes a checkpoint that was newer than the backup."""
        if self._is_table:
            self._add_row(given, "set back to the end of the backup" if set_back else "translated", "start it")
            return
        if set_back:
            notice(set_back)
        keys = {"given": given.name, "checkpoint": text} | ({"version": given.version} if self._has_versions else {})
        await write_result(keys, text)

    def add_rejected(self, given: StoredCheckpoint, error: CheckpointError) -> None:
        self._failures.append(error)
        summary = self._summarize(given, error)
        if summary is None or not self._is_table:
            # The error may quote only the start of the argument, in which a password cannot be recognised.
            shown = without_given_passwords(given.name)
            notice(str(error) if shown == given.name else f"{shown!r} is not translated: it looks like an address")
        self._add_row(given, *summary or ("not translated", "follow its message above"))

    def add_left_out(self, name: str) -> None:
        """Note a name that only versions have which were not chosen. A notice has named them."""
        self._failures.append(None)
        self._add_row(StoredCheckpoint(name), "is only in versions", "add --versions, as shown above")

    async def show(self) -> None:
        if self._is_table and self._rows:
            await write_table([["LISTENER", "RESULT", "WHAT TO DO"], *self._rows])

    def require_success(self) -> None:
        """Raise `CommandFailed` unless every checkpoint was translated."""
        if not self._failures:
            return
        ahead = [isinstance(error, NewerThanBackup) for error in self._failures]
        problem = "newer than the backup, and not translated" if all(ahead) else "not translated"
        hint = f"the remedies above, as in {_RESTORE if self._is_restore else _MIGRATION}"
        if any(ahead) and not self._is_table:
            hint = f"{_RESTORE}. For a listener that is newer than the backup: {_IF_AHEAD}"
            if self._has_versions:
                hint += ". Drop each version that is newer, even an idle one"
        raise CommandFailed(f"{counted(len(self._failures), 'checkpoint')} {problem}", hint)

    def _add_row(self, given: StoredCheckpoint, result: str, remedy: str) -> None:
        name = without_given_passwords(given.name)
        self._rows.append([name if given.version is None else f"{name} in {given.version}", result, remedy])

    def _summarize(self, given: StoredCheckpoint, error: CheckpointError) -> tuple[str, str] | None:
        """Return the result and the remedy, unless the error needs its whole message."""
        match error:
            case NewerThanBackup():
                return "ahead of the backup", _IF_AHEAD if given.version is None else "drop the version"
            case HasDeadLetters() if self._is_restore:
                return "has dead letters", "start it over; if it has side effects, discard them and repeat"
            case HasDeadLetters():
                return "has dead letters", "retry them on the source or discard them, and translate again"
            case NoCheckpoint():
                return "has no checkpoint", "correct its name, or leave it out"
        return None
