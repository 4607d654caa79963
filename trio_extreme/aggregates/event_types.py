"""The classes of a program's events, by the names under which they are stored."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import UnionType
from typing import Any, Generic, TypeVar, Union, get_args, get_origin
from uuid import UUID

from trio_extreme.errors import InvalidArgument, UnknownEventType, refuse
from trio_extreme.model.events import NewEvent, RecordedEvent
from trio_extreme.model.typed.bodies import converter, from_json, json_in, why_unreadable
from trio_extreme.model.typed.decimals import change_json
from trio_extreme.model.typed.unreadable import raise_unreadable

E = TypeVar("E")


class EventTypes(Generic[E]):
    """Maps stored type names to dataclasses or pydantic models: `EventTypes(Deposited, Withdrawn)`.

    Each of `classes` is stored under its own name; `add` gives other names. `ignore` has the names of types that this
    program has no use for. `Aggregates` and `Handlers` take this object. It needs the extra `pydantic`.

    For a type checker, annotate it with the union of the classes, as in `types: EventTypes[Deposited | Withdrawn]`.
    A union also stands for its members: `EventTypes(Deposited | Withdrawn)`.
    """

    def __init__(self, *classes: type[E] | UnionType, ignore: Iterable[str] = ()) -> None:
        if isinstance(ignore, str) or not isinstance(ignore, Iterable):
            refuse("ignore", "a list of type names", ignore)
        self._ignored = frozenset(_check_name("each of ignore", name) for name in ignore)
        self._by_name: dict[str, tuple[type[E], Callable[[Any], object] | None]] = {}
        self._names: dict[type, tuple[str, ...]] = {}
        for given in classes:
            for cls in _members_of(given):
                self.add(cls)

    def __repr__(self) -> str:
        return f"<EventTypes of {', '.join(self._by_name) or 'nothing'}>"

    def __contains__(self, name: object) -> bool:
        """Return whether a type name has a class or is ignored."""
        return name in self._by_name or name in self._ignored

    def add(
        self,
        cls: type[E],
        *,
        name: str | None = None,
        older: Mapping[str, Callable[[Any], object] | None] | None = None,
    ) -> None:
        """Add a class, which is stored as `name`, by default its own.

        `older` has further names that are read as this class. Each has a function that gets the parsed JSON of such an
        event and returns that of today's class, or None if the JSON fits as it is. Raises `InvalidArgument` if the
        class or one of the names was added before, or a name is ignored.
        """
        converter("cls", cls)
        if cls in self._names:
            raise InvalidArgument(f"cls: {cls.__name__} was added before; give all its names in one call of add()")
        if not isinstance(older, Mapping | None):
            refuse("older", "a dict of names and functions", older)
        upgrades: dict[str, Callable[[Any], object] | None] = {}
        for each, upgrade in [(cls.__name__ if name is None else name, None), *(older or {}).items()]:
            if _check_name("name", each) in self or each in upgrades:
                raise InvalidArgument(f"name: {each!r} is taken or ignored; give {cls.__name__} another name=")
            if upgrade is not None and not callable(upgrade):
                refuse(f"older[{each!r}]", "a function or None", upgrade)
            upgrades[each] = upgrade
        self._names[cls] = tuple(upgrades)
        self._by_name |= {each: (cls, upgrade) for each, upgrade in upgrades.items()}

    def names(self, cls: type) -> tuple[str, ...]:
        """Return the name under which a class is stored, and then its older names. Raises `InvalidArgument`."""
        if cls not in self._names:
            raise InvalidArgument(f"{cls.__name__} is not among the classes of {self!r}; add it there")
        return self._names[cls]

    def encode(self, body: E, metadata: object = None, *, id: UUID | None = None) -> NewEvent:
        """Return an event to append, as `NewEvent.of` does, with the stored name of the body's class.

        Raises `InvalidArgument` also for a class that was not added, and for a body that `decode` would refuse or
        return with other values. To find that out it reads the JSON back, which runs the validators of the class.
        """
        if isinstance(body, type):
            raise InvalidArgument(f"body must be an instance, not the class {body.__name__}")
        event = NewEvent.of(body, metadata, type=self.names(type(body))[0], id=id)
        if reason := why_unreadable(body, event.data):
            raise InvalidArgument(f"body could not be read back once it is stored: {reason}")
        return event

    def decode(self, event: RecordedEvent) -> E | None:
        """Return the body of an event, upgraded if it has an older name. None if its type is ignored.

        An event without data is read as `{}`. Raises `UnknownEventType`, and `UnreadableEvent` if the data does not fit
        the class or an upgrade raises `ValueError`. Other errors of an upgrade get a note that names the event.

        Override it for an upgrade that needs the event's time or metadata, or for a pattern of type names. Commands
        call it for every event. `Handlers` call it for the names of classes that have a function, and for names that
        were not added or ignored and do not begin with `$`. They choose the function by the class of the result. If it
        raises for a name that is not `in` this object, they treat the event as unknown, unless `event.parse` raised.
        """
        if event.type in self._ignored:
            return None
        if event.type not in self._by_name:
            raise UnknownEventType(event.stream, event.number, event.type)
        cls, upgrade = self._by_name[event.type]
        try:
            body: E = from_json(cls, event.data if upgrade is None else change_json(json_in(event.data), upgrade))
        except Exception as error:  # noqa: BLE001 - it is raised again
            raise_unreadable(error, event.stream, event.number, event.type)
        return body


def overrides_decode(types: EventTypes[Any]) -> bool:
    """Return whether a body may depend on more than the name and the data of its event."""
    return type(types).decode is not EventTypes.decode


def _check_name(argument: str, name: object) -> str:
    if not isinstance(name, str) or not name:
        refuse(argument, "a non-empty string", name)
    return name


def _members_of(given: Any) -> list[Any]:
    """Return the classes of a union, or else a list of the value itself."""
    # The statement `type` of Python 3.12 makes such an object.
    if type(given).__name__ == "TypeAliasType":
        return _members_of(given.__value__)
    if get_origin(given) in (Union, UnionType):
        return [cls for member in get_args(given) for cls in _members_of(member)]
    return [given]
