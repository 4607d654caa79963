"""Remembers where a program has deferred a statement, because the traceback of its error does not show that.

An origin has no frames and no SQL, so it keeps no event alive, and shows none of an event's data.
"""

import sys
from collections.abc import Iterable, Sequence
from itertools import takewhile
from traceback import FrameSummary, StackSummary
from types import CodeType, FrameType

from trio_extreme.model.causes import shown_chain

type Origin = Sequence[tuple[CodeType, int]]
"""The code and the line of each of the program's innermost frames, beginning with the call of `defer`."""

_MAX_FRAMES = 3

_OWN = "trio_extreme."

_CALLERS_OF_PROGRAM = (_OWN, "trio.", "asyncio.")
"""The modules that call handlers, and that run the tasks which handlers start."""

_ATTRIBUTE = "_trio_extreme_origin"


class Origins:
    """The origins of one transaction. A loop defers thousands of statements, which share a few of them."""

    def __init__(self) -> None:
        # Finding a line number is slow, and so is hashing code. The origins keep the code alive, so its id is unique.
        self._by_offsets: dict[tuple[int, ...], Origin] = {}

    def find(self) -> Origin:
        """Return the origin of the statement that is being deferred. Only `SqlTransaction.defer` may call this."""
        frame: FrameType | None = sys._getframe(2)
        while frame is not None and str(frame.f_globals.get("__name__")).startswith(_OWN):
            frame = frame.f_back
        frames: list[FrameType] = []
        offsets: tuple[int, ...] = ()
        while frame is not None and len(frames) < _MAX_FRAMES:
            frames.append(frame)
            offsets += id(frame.f_code), frame.f_lasti
            frame = frame.f_back
        origin = self._by_offsets.get(offsets)
        if origin is None:
            origin = [(each.f_code, each.f_lineno) for each in takewhile(_is_of_program, frames)]
            self._by_offsets[offsets] = origin
        return origin


def _is_of_program(frame: FrameType) -> bool:
    return not str(frame.f_globals.get("__name__")).startswith(_CALLERS_OF_PROGRAM)


def attach_origins(error: Exception, origins: Iterable[Origin]) -> None:
    """Store in an error where its statement was deferred. There are several origins if any of them may have failed."""
    # With code objects, the error could not be pickled.
    stacks = [[(code.co_filename, line, code.co_name) for code, line in reversed(each)] for each in origins if each]
    setattr(error, _ATTRIBUTE, stacks)


def format_origin(error: BaseException) -> str:
    """Return the lines to append to a message, or an empty text unless a deferred statement has raised the error."""
    stacks = vars(error).get(_ATTRIBUTE)
    if not stacks:
        return ""
    texts = ["".join(StackSummary.from_list([FrameSummary(*place) for place in stack]).format()) for stack in stacks]
    return "\nThe failed statement was deferred at (most recent call last):\n" + "or at:\n".join(texts).rstrip()


def deferred_at(error: BaseException) -> str:
    """Return the lines to append to a message without a traceback, if a deferred statement has caused an error."""
    return next(filter(None, map(format_origin, shown_chain(error))), "")
