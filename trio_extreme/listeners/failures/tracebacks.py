"""Formats the traceback of a handler's error for the log, without anything that may quote the data of an event."""

from traceback import format_tb, walk_tb
from types import TracebackType

from trio_extreme.checkpoints.sql.origins import format_origin
from trio_extreme.model.causes import shown_chain

_PACKAGE = "trio_extreme."
_OWN_MODULES = ("trio_extreme.listeners.", "trio_extreme.net.contexts")


def format_traceback(error: BaseException) -> str:
    """Return the traceback of an error and its causes, without their texts, which may quote the event's data."""
    parts: list[str] = []
    for each in shown_chain(error):
        frames = "".join(format_tb(_without_own_frames(each.__traceback__)))
        parts.append(f"Traceback (most recent call last):\n{frames}{type(each).__name__}{format_origin(each)}")
    return "\n\nThat led to:\n\n".join(reversed(parts))


def identify_cause(error: BaseException) -> str:
    """Return a text that is equal for errors with the same types and the same lines of the program.

    The library's lines are left out, because they differ, for example, if a statement has waited for a lock.
    """
    parts: list[str] = []
    for each in shown_chain(error):
        parts.append(f"{type(each).__name__}{format_origin(each)}")
        for frame, line in walk_tb(each.__traceback__):
            if not frame.f_globals.get("__name__", "").startswith(_PACKAGE):
                parts.append(f"{frame.f_code.co_filename}:{line}")
    return "\n".join(parts)


def _without_own_frames(traceback: TracebackType | None) -> TracebackType | None:
    """Leave out the listener's calls that lead to the handler. They differ between the first attempt and a retry."""
    while traceback is not None and traceback.tb_next is not None:
        if not traceback.tb_frame.f_globals.get("__name__", "").startswith(_OWN_MODULES):
            break
        traceback = traceback.tb_next
    return traceback
