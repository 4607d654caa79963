"""Converting the bodies of typed events, dataclasses and pydantic models, to and from JSON.

pydantic does the work. It is an extra and slow to import, so it is loaded when the first class is used.
"""

from __future__ import annotations

from dataclasses import is_dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from trio_extreme.errors import InvalidArgument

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
