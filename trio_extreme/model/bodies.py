"""Converting the bodies of typed events, dataclasses and pydantic models, to and from JSON.

pydantic does the work. It is an extra and slow to import, so it is loaded when the first class is used.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from dataclasses import is_dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.body_checks import BodyCheck, find_difference
from trio_extreme.model.decimals import quote_decimals

if TYPE_CHECKING:
    from pydantic import TypeAdapter


def converter(argument: str, cls: object) -> TypeAdapter[Any]:
    """Return pydantic's converter for a dataclass or model. Raises `InvalidArgument` for anything else."""
    if not isinstance(cls, type):
        raise InvalidArgument(f"{argument} must be a class, not an instance of {type(cls).__name__}")
    return _adapter(argument, cls)


def to_json_value(body: object) -> object:
    """Return a body as dictionaries, lists, strings and numbers."""
    if isinstance(body, type):
        raise InvalidArgument(f"body must be an instance, not the class {body.__name__}")
    adapter = converter("body", type(body))
    try:
        # Dataclasses do not check their fields. A wrong value would be stored for ever, and fail in every reader.
        return adapter.dump_python(body, mode="json", by_alias=True, round_trip=True, warnings="error")
    except ValueError as error:
        raise InvalidArgument(f"body cannot be written as a {type(body).__name__}: {error}") from error


def from_json(cls: Any, data: bytes) -> Any:
    """Return JSON as an instance of a class. Raises pydantic's `ValidationError` if it does not fit."""
    validate = converter("cls", cls).validate_json
    data = data.removeprefix(BOM_UTF8)
    return validate(quote_decimals(data, validate) if _has_decimals(cls) else data)


def check_written(body: object, data: bytes) -> None:
    """Raise `InvalidArgument` if a value of a body has the wrong type, or is missing in the JSON that it became."""
    cls: type = type(body)
    # Reading it back is faster than the check, and validators may take more than the annotations say.
    check = _check_of(cls) if why_unreadable(body, data) else None
    if check and (problem := check.find_problem(body, data)):
        raise InvalidArgument(f"body cannot be written as a {cls.__name__}: {problem}")


def why_unreadable(body: object, data: bytes) -> str | None:
    """Return why the class of a body does not read its JSON back as the same body, or None if it does."""
    from pydantic import ValidationError  # noqa: PLC0415 - see the module's docstring

    name = type(body).__name__
    try:
        read = from_json(type(body), data)
    except ValidationError as error:
        # Its text would quote the data.
        first = error.errors()[0]
        return f"{'.'.join(map(str, (name, *first['loc'][:1])))} is refused ({first['type']})"
    except Exception as error:  # noqa: BLE001 - it comes from a validator of the class
        return f"{name} raises {type(error).__name__}"
    path = find_difference(body, read, name)
    return path and f"{path} comes back as another value"


@lru_cache(maxsize=4096)
def _check_of(cls: type) -> BodyCheck | None:
    try:
        return BodyCheck(converter("body", cls).core_schema, _check_of)
    except InvalidArgument:
        # In a field without a type, pydantic also writes dataclasses whose annotations it does not understand.
        return None


@lru_cache(maxsize=4096)
def _has_decimals(cls: type) -> bool:
    parts: list[object] = [converter("cls", cls).core_schema]
    while parts:
        part = parts.pop()
        if isinstance(part, dict):
            if part.get("type") == "decimal":
                return True
            # A default is a value of the user, and no part of the schema.
            parts += [part["schema"]] if part.get("type") == "default" else part.values()
        elif isinstance(part, list | tuple):
            parts += part
    return False


@lru_cache(maxsize=4096)
def _adapter(argument: str, cls: type) -> TypeAdapter[Any]:
    try:
        import pydantic  # noqa: PLC0415 - see the module's docstring
    except ImportError as error:
        msg = f"{argument}: typed events such as {cls.__name__} need pydantic: pip install 'trio-extreme[pydantic]'"
        raise InvalidArgument(msg) from error
    if not is_dataclass(cls) and not issubclass(cls, pydantic.BaseModel):
        raise InvalidArgument(f"{argument} must be a dataclass or a pydantic model, not {cls.__name__}")
    try:
        adapter: TypeAdapter[Any] = pydantic.TypeAdapter(cls)
        # An annotation that cannot be resolved would otherwise fail at the first event.
        adapter.rebuild(raise_errors=True)
    except (pydantic.PydanticUserError, NameError) as error:
        raise InvalidArgument(f"{argument}: pydantic cannot convert {cls.__name__}: {error}") from error
    return adapter
