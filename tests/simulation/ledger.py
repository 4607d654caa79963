"""Requests and their results, to be compared with the node's events.

Every append and delete of the workloads goes through here.
"""

from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from tests.simulation.trace import Trace
from trio_extreme import DeleteResult, NewEvent, OutcomeUnknown, TrioExtremeError, WriteResult

Ending: TypeAlias = WriteResult | DeleteResult | BaseException | None
"""The result or error of a call, or None while it runs."""

Verdict: TypeAlias = Literal["done", "not done", "unknown"]


@dataclass
class Call:
    """One call that changes something, from its beginning to its end."""

    number: int
    client: str
    verb: str
    stream: str
    expected: int
    #: Of the events to append.
    ids: tuple[bytes, ...] = ()
    reported: Ending = None
    #: Whether the server was asked to do it. Events of a transaction must not appear before its commit.
    is_asked: bool = True

    @property
    def verdict(self) -> Verdict:
        """The result that the caller can rely on. A cancelled caller knows as little as one that got OutcomeUnknown."""
        if isinstance(self.reported, WriteResult | DeleteResult):
            return "done"
        if not self.is_asked:
            return "not done"
        if isinstance(self.reported, TrioExtremeError) and not isinstance(self.reported, OutcomeUnknown):
            return "not done"
        return "unknown"

    def __str__(self) -> str:
        events = ", ".join(event_id.hex()[:8] for event_id in self.ids)
        return f"call {self.number}: {self.verb} {self.stream!r} expecting {self.expected} [{events}]"


class Ledger:
    """All calls of a run, in the order in which they began."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self.calls: list[Call] = []
        # Callers that wait for this event. No two append the same event at once.
        self._waiting: dict[bytes, Call] = {}
        # For each event, the connections on which it reached the node, in order.
        self._arrived: dict[bytes, list[int]] = {}

    def begin(self, client: str, verb: str, stream: str, expected: int, events: Sequence[NewEvent] = ()) -> Call:
        ids = tuple(event.id_bytes for event in events)
        call = Call(len(self.calls) + 1, client, verb, stream, expected, ids)
        self.calls.append(call)
        self._waiting |= dict.fromkeys(ids, call)
        self._trace.note(client, str(call))
        return call

    async def record(self, call: Call, work: Awaitable[Any]) -> Any:
        """Await the work of a call, and end the call with its result or error."""
        try:
            result = await work
        except BaseException as error:
            self.end(call, error)
            raise
        self.end(call, result)
        return result

    def leave_out(self, call: Call, events: Sequence[NewEvent]) -> None:
        """Remove events that were certainly not written from a call that continues."""
        rest = self.begin(call.client, call.verb, call.stream, call.expected, events)
        rest.is_asked = False
        call.ids = tuple(event_id for event_id in call.ids if event_id not in rest.ids)
        self.end(rest, None)

    def end(self, call: Call, reported: Ending) -> None:
        call.reported = reported
        for event_id in call.ids:
            del self._waiting[event_id]
        self._trace.note(call.client, f"call {call.number}: {call.verdict}: {summarize(reported)}")

    def waiting_for(self, event_id: bytes) -> Call | None:
        """The call that waits for this event to be written."""
        return self._waiting.get(event_id)

    def arrived(self, event_ids: Sequence[bytes], connection: int) -> None:
        for event_id in event_ids:
            self._arrived.setdefault(event_id, []).append(connection)

    def was_overtaken(self, event_id: bytes) -> bool:
        """Return whether the request arrived on a connection after it had arrived on a later one."""
        arrived = self._arrived.get(event_id, [])
        return arrived != sorted(arrived)


def summarize(reported: object) -> str:
    """Write a result or an error in one line, without the details that differ between two runs."""
    if isinstance(reported, TrioExtremeError):
        return f"{type(reported).__name__}: {reported}"
    return type(reported).__name__ if isinstance(reported, BaseException) else str(reported)
