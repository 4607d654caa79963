"""An append to several streams. No frame carries it, but clusters and faults treat it as a request of WriteEvents."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from trio_extreme.embedded.requests.clients import Request
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.storage.reading import read_event
from trio_extreme.embedded.storage.records import Record
from trio_extreme.embedded.storage.store import Store, Violation, WrittenToSeveral
from trio_extreme.wire import schema


@dataclass
class AppendToSeveral:
    """The message of such a request, after its arguments and the user's rights were checked."""

    expected: Mapping[str, int]
    events: Sequence[tuple[str, schema.NewEvent]]
    #: Set before the reply, which says Success for violations too.
    outcome: WrittenToSeveral | list[Violation] | None = None
    #: Followers never forward it.
    require_master: bool = True

    def carry_out(self, request: Request, store: Store, hub: Hub) -> None:
        outcome = store.append_to_several(self.expected, self.events)
        if isinstance(outcome, WrittenToSeveral) and outcome.position is None:
            outcome = outcome._replace(position=_find_position(store, outcome.last))
        self.outcome = outcome
        request.complete(schema.WriteEventsCompleted(result=schema.OperationResult.Success))
        if isinstance(outcome, WrittenToSeveral):
            hub.publish(outcome.records)


def _find_position(store: Store, numbers: Mapping[str, int]) -> int:
    """Return the position of the last of these events that can still be read, or -1."""
    found = [read_event(store, stream, number) for stream, number in numbers.items()]
    return max((one.position for one in found if isinstance(one, Record)), default=-1)
