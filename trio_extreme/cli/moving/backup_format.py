"""Format 3 of `export '$all'`, in which a backup shows whether it is complete (docs/reference/stored-formats.md).

1. Every line has `"format":3`, so that any part of a backup is known to be one.
2. The last line also has `"backup":{…}`, which ends with the number of lines and a checksum.
3. The checksum is the SHA-256 of all text before `,"sha256":`, as UTF-8 and with line feeds between the lines.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime
from hashlib import sha256
from typing import Any

from trio_extreme.cli.shared.event_json import FORMAT, dump
from trio_extreme.cli.shared.output import counted
from trio_extreme.model.values import Position

_MARK = b'"format":%d' % FORMAT
_CHECKSUM = b',"sha256":'


def _ending(checksum: str) -> bytes:
    return b'%s"%s"}}' % (_CHECKSUM, checksum.encode())


class Sealer:
    """Turns the lines of events into those of format 3. It holds the newest line back, which may be the last."""

    def __init__(self) -> None:
        self._digest = sha256()
        self._lines = 0
        self._held = b""

    def add(self, lines: bytes) -> bytes:
        """Take whole lines, and return those that can be written."""
        self._lines += lines.count(b"\n")
        marked = self._held + lines.replace(b"}\n", b",%s}\n" % _MARK)
        last = marked.rfind(b"\n", 0, -1) + 1
        ready = marked[:last]
        self._held = marked[last:]
        self._digest.update(ready)
        return ready

    def finish(self, head: Position, options: Sequence[str]) -> bytes:
        """Return the last line. `head` is the end of the log.

        `options` has the options that have left events out, and a phrase for each other cause of a loss.
        """
        if options and not self._held:
            return b""
        claim = {"complete": False, "options": options} if options else {"complete": True, "head": str(head)}
        summary = dump(claim | {"lines": self._lines or 1})
        line = b'%s,"backup":%s' % (self._held.removesuffix(b"}\n") or b"{" + _MARK, summary.removesuffix(b"}"))
        self._digest.update(line)
        return line + _ending(self._digest.hexdigest()) + b"\n"


class Verifier:
    """Finds out whether the lines that it gets are a whole backup. Its memory does not grow with them."""

    def __init__(self) -> None:
        self.lines = 0
        #: True if the first line states a format. Formats 1 and 2 do not, nor do exports of single streams.
        self.states_format = False
        #: The first sign that the lines are not as they were exported, as the rest of a sentence about them.
        self.damage: str | None = None
        #: The time of the newest event, if the caller notes it. The export began no earlier.
        self.newest: datetime | None = None
        self._digest = sha256()
        self._summary: Mapping[str, Any] | None = None

    def add(self, text: str, members: Mapping[str, Any]) -> None:
        """Take the next line, without its line end, and the members of its object."""
        self.lines += 1
        if self.lines == 1:
            self.states_format = "format" in members
        if self.damage is not None:
            return
        if self._summary is not None:
            self.damage = f"goes on after its last line, in line {self.lines}: files were joined, or lines were moved"
        elif self.states_format != ("format" in members):
            self.damage = f"mixes formats from line {self.lines} on: files were joined, or lines were edited"
        elif "backup" in members:
            self._summary = members["backup"] if isinstance(members["backup"], dict) else {}
            self.damage = self._compare(text.encode(), self._summary.get("lines"))
        elif self.states_format:
            self._digest.update(text.encode() + b"\n")

    def _compare(self, last_line: bytes, count: object) -> str | None:
        if isinstance(count, int) and count != self.lines:
            cause = "missing" if self.lines < count else "repeated or added"
            return f"has {counted(self.lines, 'line')} up to its last one, which counts {count:,}: lines are {cause}"
        covered, _, _ = last_line.rpartition(_CHECKSUM)
        self._digest.update(covered)
        if last_line != covered + _ending(self._digest.hexdigest()):
            return "does not match its checksum: lines were changed, moved or reformatted"
        return None

    def _find_damage(self) -> str | None:
        """After the last line: return how the lines differ from what was exported, if that is known."""
        if self.damage is None and self.states_format and self._summary is None:
            return f"is cut off: it has {counted(self.lines, 'line')}, and the final line with the checksum is missing"
        return self.damage

    def find_loss(self) -> str | None:
        """After the last line: return why events may be missing that the user has not left out, if that is known."""
        doubts = [text for text in map(str, (self._summary or {}).get("options", ())) if not text.startswith("--")]
        doubt = f"is incomplete: it was exported with {' and '.join(doubts)}, so it may lack events" if doubts else None
        return self._find_damage() or doubt

    def find_problem(self) -> str | None:
        """After the last line: return why this is no whole backup, if that is known."""
        if not self.lines:
            return "is empty"
        if loss := self.find_loss():
            return loss
        if self._summary is None or self._summary.get("complete") is True:
            return None
        options = " and ".join(map(str, self._summary.get("options", ())))
        lacks = "rights, limits, deletions and groups" if "--exclude-system" in options else "the rest of the log"
        return f"is incomplete: it was exported with {options}, so it lacks {lacks}"

    @property
    def head(self) -> Position | None:
        """The end of the server's log when the export began. Only a whole backup of format 3 has it."""
        if self._summary is None or "head" not in self._summary or self.find_problem():
            return None
        return Position.parse(str(self._summary["head"]))
