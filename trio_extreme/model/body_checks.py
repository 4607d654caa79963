"""Finding the values of a body that pydantic would write wrongly without a warning.

It writes None and any `Literal` whatever the declared type, checks no constraint, leaves out the fields that a subclass
adds, and writes stars for a secret. Reading the JSON back shows all that, but also fails for a class that is made for
writing only. Comparing the body with the schema of its class tells the two apart. No text here shows a value.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime
from itertools import chain, repeat
from math import isfinite
from typing import Any, NamedTuple, TypeAlias

Schema: TypeAlias = Mapping[str, Any]
"""A part of pydantic's core schema."""

_ANY: Schema = {"type": "any"}
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MASK = b"**********"
_INNER = {
    **dict.fromkeys(("custom-error", "default", "json", "nullable"), "schema"),
    **dict.fromkeys(("function-after", "function-before", "function-wrap"), "schema"),
    "json-or-python": "python_schema",
    "lax-or-strict": "strict_schema",
}
"""The kinds of schema that wrap another, with its key."""


def is_body(value: object) -> bool:
    """Return whether this is an instance of a dataclass or of a pydantic model."""
    return is_dataclass(type(value)) or hasattr(type(value), "__pydantic_validator__")


def _fields_of(body: Any) -> dict[str, Any]:
    if is_dataclass(body):
        return {field.name: getattr(body, field.name, None) for field in fields(body)}
    return {name: getattr(body, name, None) for name in type(body).model_fields} | (body.model_extra or {})


def _is_collection(value: object) -> bool:
    return isinstance(value, Collection) and not isinstance(value, str | bytes | bytearray)


def _first(problems: Iterable[str | None]) -> str | None:
    return next(filter(None, problems), None)


def find_difference(written: Any, read: Any, path: str) -> str | None:
    """Return the path of a value that was read back as another one, or None.

    `==` would not do: a class need not define it, and in the hour that repeats no time equals one of another zone.
    """
    if is_body(written) and type(read) is type(written):
        ours, theirs = _fields_of(written), _fields_of(read)
        return _first(find_difference(value, theirs.get(name), f"{path}.{name}") for name, value in ours.items())
    if isinstance(written, Mapping) and isinstance(read, Mapping) and written.keys() == read.keys():
        return _first(find_difference(value, read[key], f"{path}[…]") for key, value in written.items())
    if isinstance(written, list | tuple) and isinstance(read, list | tuple) and len(written) == len(read):
        return _first(map(find_difference, written, read, repeat(f"{path}[…]")))
    if isinstance(written, datetime) and isinstance(read, datetime) and written.tzinfo and read.tzinfo:
        written, read = written - _EPOCH, read - _EPOCH
    return None if written == read else path


class _Place(NamedTuple):
    """Where a value is in the body."""

    path: str
    #: The JSON of the whole body.
    data: bytes
    #: The configuration of the class around it.
    config: Any = None
    #: True if a serializer of the user decides what is written here.
    is_custom: bool = False

    def at(self, step: str) -> _Place:
        return _Place(self.path + step, self.data, self.config, self.is_custom)

    def wrong_type(self, value: object) -> str:
        what = "None" if value is None else f"this {type(value).__name__}"
        return f"the type of {self.path} does not allow {what}"


class BodyCheck:
    """Checks the bodies of one class. `check_of` returns the check of another class, or None if there is none."""

    def __init__(self, schema: Schema, check_of: Callable[[type], BodyCheck | None]) -> None:
        self._definitions = {each["ref"]: each for each in schema.get("definitions", ())}
        self._schema = schema["schema"] if schema["type"] == "definitions" else schema
        self._check_of = check_of
        # By the `id` of their schemas.
        self._validators: dict[int, Any] = {}

    def find_problem(self, body: object, data: bytes) -> str | None:
        """Return what is wrong with a body that was written as `data`, or None."""
        return self._check(self._schema, body, _Place(type(body).__name__, data))

    def _check(self, schema: Schema, value: Any, place: _Place) -> str | None:  # noqa: C901, PLR0911 - one for each kind
        kind, serializer = schema["type"], schema.get("serialization")
        if serializer and not getattr(serializer.get("function"), "__module__", "").startswith("pydantic._internal"):
            place = place._replace(is_custom=True)
        if hasattr(type(value), "get_secret_value") and _MASK in place.data:
            return f"{place.path} is a secret, of which only stars would be stored; use str, or a serializer"
        if kind == "nullable" and value is None:
            return None
        if kind in ("function-after", "function-wrap") and (serializer or place.is_custom) and value is not None:
            # The inner schema describes what the function gets, and the value is what it has returned.
            return self._check_any(value, place)
        if kind in _INNER:
            return self._check(schema.get(_INNER[kind], _ANY), value, place)
        match kind:
            case "definition-ref":
                return self._check(self._definitions[schema["schema_ref"]], value, place)
            case "chain":
                return _first(self._check(step, value, place) for step in schema["steps"])
            case "union" | "tagged-union":
                return self._check_union(schema["choices"], value, place)
            case "model" | "dataclass":
                return self._check_object(schema, value, place)
            case "typed-dict" | "dict" | "ordered-dict" | "frozendict" | "counter":
                return self._check_mapping(schema, value, place)
            case "list" | "set" | "frozenset" | "deque" | "tuple" | "named-tuple" | "call":
                return self._check_items(schema, value, place)
            case "any" | "function-plain":
                return self._check_any(value, place)
        return self._check_single(schema, value, place)

    def _check_union(self, choices: Any, value: object, place: _Place) -> str | None:
        choices = choices.values() if isinstance(choices, dict) else choices
        # A choice may come with a label.
        schemas = [each[0] if isinstance(each, tuple) else each for each in choices]
        problems = [self._check(each, value, place) for each in schemas]
        if not all(problems):
            return None
        # That of the member which the value was meant for says the most.
        return _first(each for each in problems if each != place.wrong_type(value)) or place.wrong_type(value)

    def _check_object(self, schema: Schema, value: Any, place: _Place) -> str | None:
        cls, inner = schema.get("generic_origin", schema["cls"]), schema["schema"]
        if not isinstance(value, cls):
            return place.wrong_type(value)
        place = place._replace(config=schema.get("config"))
        if schema.get("root_model"):
            return self._check(inner, value.root, place)
        while "fields" not in inner:
            inner = inner["schema"]
        declared = inner["fields"]
        if isinstance(declared, list):
            declared = {field["name"]: field for field in declared}
        values = _fields_of(value)
        if type(value) is not cls:
            if place.is_custom or (place.config or {}).get("polymorphic_serialization"):
                return self._check_any(value, place)
            added = values.keys() - declared.keys()
            if (place.config or {}).get("extra_fields_behavior") == "allow":
                added -= (getattr(value, "model_extra", None) or {}).keys()
            if added:
                return (
                    f"{place.path} is a {type(value).__name__}, of which only the fields of {cls.__name__} would be "
                    "stored; declare a union of the classes"
                )
        return self._check_fields(declared, values, place)

    def _check_fields(self, declared: Mapping[str, Schema], values: Mapping[str, Any], place: _Place) -> str | None:
        for name, value in values.items():
            field = declared.get(name, {"schema": _ANY})
            if field.get("serialization_exclude") or field.get("serialization_exclude_if", lambda _: False)(value):
                continue
            if problem := self._check(field["schema"], value, place.at(f".{name}")):
                return problem
        return None

    def _check_mapping(self, schema: Schema, value: object, place: _Place) -> str | None:
        if not isinstance(value, Mapping) or not _has_allowed_length(schema, value):
            return place.wrong_type(value)
        if declared := schema.get("fields"):
            missing = [name for name, field in declared.items() if field.get("required") and name not in value]
            return f"{place.path} lacks {missing[0]!r}" if missing else self._check_fields(declared, value, place)
        keys, values, inside = schema.get("keys_schema", _ANY), schema.get("values_schema", _ANY), place.at("[…]")
        return _first(
            self._check(keys, key, inside) or self._check(values, item, inside) for key, item in value.items()
        )

    def _check_items(self, schema: Schema, value: Any, place: _Place) -> str | None:
        if not _is_collection(value) or not _has_allowed_length(schema, value):
            return place.wrong_type(value)
        # pydantic has two ways to describe a named tuple.
        named = schema.get("fields") or schema.get("arguments_schema", {}).get("arguments_schema")
        items = [field["schema"] for field in named] if named else schema.get("items_schema", _ANY)
        schemas = chain(items, repeat(items[-1] if items else _ANY)) if isinstance(items, list) else repeat(items)
        return _first(map(self._check, schemas, value, repeat(place.at("[…]"))))

    def _check_any(self, value: object, place: _Place) -> str | None:
        """Check a value without a declared type, which is written by its own."""
        if place.is_custom and _MASK not in place.data:
            return None
        if is_body(value):
            check = None if place.is_custom else self._check_of(type(value))
            if check is None:
                return self._check_fields({}, _fields_of(value), place)
            return check._check(check._schema, value, place)  # noqa: SLF001 - another of this class
        if isinstance(value, Mapping):
            return self._check_mapping(_ANY, value, place)
        if _is_collection(value):
            return self._check_items(_ANY, value, place)
        is_lost = isinstance(value, float) and not isfinite(value) and not place.is_custom
        return f"{place.path} is not a finite number, and JSON has no others" if is_lost else None

    def _check_single(self, schema: Schema, value: object, place: _Place) -> str | None:
        """Let pydantic validate a value that has no parts."""
        from pydantic_core import SchemaValidator, ValidationError, core_schema  # noqa: PLC0415 - it is an extra

        if id(schema) not in self._validators:
            unnamed: Any = {key: each for key, each in schema.items() if key != "ref"}
            whole = core_schema.definitions_schema(unnamed, list(self._definitions.values()))
            self._validators[id(schema)] = SchemaValidator(whole, place.config)
        try:
            self._validators[id(schema)].validate_python(value, strict=False)
        except ValidationError:
            return place.wrong_type(value)
        return None


def _has_allowed_length(schema: Schema, value: Collection[object]) -> bool:
    return bool(schema.get("min_length", 0) <= len(value) <= schema.get("max_length", len(value)))
