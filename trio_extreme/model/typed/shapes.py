"""What the class of a body declares about its values. This is the only module that reads pydantic's core schema.

A shape holds no validator or serializer of the user, so looking at values through it runs none of them. It only records
where they are, as hooks. A kind of schema that is not known here is `Untyped`: nothing is checked or changed in it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, auto
from functools import partial
from sys import maxsize
from typing import Any
from uuid import UUID

lazy from pydantic_core import SchemaValidator

type Schema = Mapping[str, Any]
"""A part of pydantic's core schema."""

type Path = tuple[str | int, ...]
"""Keys and indexes that lead into JSON."""


class Hook(Enum):
    """A function that takes part in reading or writing a value."""

    #: It gets the JSON before the declared type does.
    BEFORE = auto()
    #: It returns the value, which may then have another type.
    AFTER = auto()
    #: A serializer, of pydantic or of the user.
    SERIALIZER = auto()
    USERS_SERIALIZER = auto()
    #: An object is written with the fields of its own class, not those of the declared one.
    AS_ANY = auto()
    #: An invalid value is omitted, or replaced by its default.
    FALLBACK = auto()


@dataclass(eq=False, kw_only=True)
class Shape:
    """The base of all shapes."""

    #: The declared class, if it is known.
    cls: type | None = None
    #: pydantic's verdict on a whole value. Only shapes without hooks, records and untyped parts have it.
    accepts: Callable[[object], bool] | None = None
    #: The shapes of the values inside, or the members of a choice.
    parts: Sequence[Shape] = ()


class Untyped(Shape):
    """Any value."""


@dataclass(eq=False, kw_only=True)
class Scalar(Shape):
    """A value without parts, such as a number, a time or a member of an enum."""

    #: Returns whether it can be read from this JSON.
    reads: Callable[[bytes], bool]


@dataclass(eq=False, kw_only=True)
class Items(Shape):
    """A JSON array. Each item has the part of its index, or the last one."""

    sizes: range


@dataclass(eq=False, kw_only=True)
class Entries(Shape):
    """A dictionary. Its parts are the shapes of the keys and of the values."""

    sizes: range


@dataclass(frozen=True)
class Field:
    """A field of a record."""

    name: str
    shape: Shape
    #: The places in the record's JSON from which it is read. The first that exists counts.
    paths: tuple[Path, ...]
    is_required: bool = True
    #: Returns whether the class leaves this value out when it is written.
    excludes: Callable[[Any], bool] | None = None
    #: The key under which it is written, if that is not its name.
    written_alias: str | None = None


@dataclass(eq=False, kw_only=True)
class Record(Shape):
    """A dataclass, a model, a named tuple, or a typed dictionary, which has no `cls`."""

    fields: Mapping[str, Field]
    #: The shape of the values of other keys, if it keeps them.
    extra: Shape | None = None
    #: Its JSON is that of its only field.
    is_root: bool = False
    #: It rejects other keys.
    forbids_extra: bool = False


@dataclass(eq=False, kw_only=True)
class Choice(Shape):
    """A value that has the shape of one of the parts. It has only one if it is there for its hooks."""

    hooks: frozenset[Hook] = frozenset()
    #: The keys whose value selects a part, and the parts by the text of that value.
    tag_keys: Sequence[str] = ()
    by_tag: Mapping[str, Shape] = field(default_factory=dict)


UNTYPED = Untyped()
_ANY: Schema = {"type": "any"}
_CLASSES: dict[str, type] = {
    **{cls.__name__: cls for cls in (bool, bytes, dict, float, frozendict, frozenset, int, list, set, str, tuple)},
    **{cls.__name__.lower(): cls for cls in (date, datetime, Decimal, time, timedelta, UUID)},
}
"""The kinds of schema that are named after their class."""
_ITEMS = ("list", "set", "frozenset", "deque", "tuple", "generator")
_ENTRIES = ("dict", "ordered-dict", "frozendict", "counter")
_CONTAINERS = ("list", "set", "frozenset", "tuple", "dict", "frozendict", "nullable", "union")
"""The kinds that pydantic can check in one call, if it can check their parts. That is many times faster."""
_INNER = {"default": "schema", "custom-error": "schema", "json-or-python": "json_schema", "lax-or-strict": "lax_schema"}
"""The kinds of schema that only wrap another, each with its key."""


def shape_of(schema: Schema) -> Shape:
    """Return the shape of a class with this core schema."""
    if schema["type"] == "definitions":
        return _Builder(schema["definitions"]).build(schema["schema"], {})
    return _Builder(()).build(schema, {})


def shapes_in(shape: Shape, *, unless: Hook | None = None) -> set[Shape]:
    """Return a shape and all shapes inside it, without those under the hook `unless`."""
    found: set[Shape] = set()
    waiting = [shape]
    while waiting:
        each = waiting.pop()
        if each not in found and not (isinstance(each, Choice) and unless in each.hooks):
            found.add(each)
            waiting += each.parts
    return found


def has_shared_keys(shape: Shape) -> bool:
    """Return whether two fields of some record are written under the same key."""
    return any(
        len({each.written_alias or each.name for each in record.fields.values()}) < len(record.fields)
        for record in shapes_in(shape)
        if isinstance(record, Record)
    )


class _Builder:
    """Turns the schemas of one class into shapes. `config` is always that of the nearest class around a schema."""

    def __init__(self, definitions: Iterable[Schema]) -> None:
        self._definitions = {each["ref"]: each for each in definitions}
        self._references: dict[str, Shape] = {}

    def build(self, schema: Schema, config: Schema) -> Shape:
        shape = self._without_serializer(schema, config)
        if serializer := schema.get("serialization"):
            hooks = {Hook.SERIALIZER}
            if "function" in serializer and not _is_pydantics(serializer["function"]):
                hooks.add(Hook.USERS_SERIALIZER)
            if serializer.get("schema", serializer)["type"] == "any":
                hooks.add(Hook.AS_ANY)
            return _hooked(shape, *hooks)
        if schema["type"] in _CONTAINERS and all(part.accepts for part in shape.parts):
            shape.accepts = partial(_validator(schema, config).isinstance_python, strict=False)
        return shape

    def _without_serializer(self, schema: Schema, config: Schema) -> Shape:  # noqa: C901, PLR0911, PLR0912 - one for each kind
        def inner(key: str = "schema") -> Shape:
            return self.build(schema.get(key, _ANY), config)

        kind = schema["type"]
        cls = schema.get("cls") or _CLASSES.get(kind)
        sizes = range(schema.get("min_length") or 0, schema.get("max_length", maxsize - 1) + 1)
        match kind:
            case "json-or-python" if not _is_pydantics(schema.get("serialization", {}).get("function")):
                # The value in Python need not have the type of its JSON, and either half may have the serializer.
                return _hooked(inner("json_schema"), Hook.AFTER, Hook.SERIALIZER)
            case "default" if schema.get("on_error", "raise") != "raise":
                return _hooked(inner(), Hook.FALLBACK)
            case _ if kind in _INNER:
                # The other half of such a schema may have functions, so a container around it is not checked at once.
                return inner() if kind == "default" else Choice(parts=[inner(_INNER[kind])])
            case _ if kind in _ITEMS:
                items = schema.get("items_schema") or _ANY
                parts = [self.build(each, config) for each in (items if isinstance(items, list) else [items])]
                return Items(cls=cls, parts=parts, sizes=sizes)
            case _ if kind in _ENTRIES:
                return Entries(cls=cls, parts=[inner("keys_schema"), inner("values_schema")], sizes=sizes)
            case "definition-ref":
                return self._reference(schema["schema_ref"], config)
            case "nullable":
                return Choice(parts=[inner(), self.build({"type": "none"}, config)])
            case "union" | "tagged-union":
                return self._union(schema, config)
            case "function-wrap" if not _is_pydantics(schema["function"]["function"]):
                return _hooked(inner(), Hook.BEFORE, Hook.AFTER)
            case "function-after" | "function-wrap":
                return _hooked(inner(), Hook.AFTER)
            case "function-before" | "json":
                return _hooked(inner(), Hook.BEFORE)
            case "chain":
                # The last step writes the value, whatever the type of the first.
                return _hooked(self.build(schema["steps"][0], config), Hook.AFTER, Hook.SERIALIZER)
            case "model" | "dataclass":
                return self._class(schema)
            case "typed-dict":
                return self._record(None, schema, schema.get("config", config))
            case "named-tuple":
                return self._named_tuple(schema, config)
            case "function-plain":
                # Only its serializer remembers the declared type.
                declared = members([self.build(schema.get("serialization", {}).get("schema", _ANY), config)])
                return Choice(parts=[Untyped(cls=each.cls) for each in declared] or [UNTYPED])
        # An enum's `_missing_` is a function of the user, which gets the JSON.
        if kind == "any" or any(key.endswith(("schema", "fields", "missing")) for key in schema):
            return Untyped(cls=cls) if kind == "enum" else UNTYPED
        validator = _validator(schema, config)
        return Scalar(
            cls=cls,
            accepts=partial(validator.isinstance_python, strict=False),
            reads=partial(_reads, validator),
        )

    def _reference(self, name: str, config: Schema) -> Shape:
        if name not in self._references:
            # It is entered before its part is built, which may refer to it.
            choice = Choice()
            self._references[name] = choice
            choice.parts = [self.build(self._definitions[name], config)]
        return self._references[name]

    def _union(self, schema: Schema, config: Schema) -> Shape:
        choices = schema["choices"]
        tag = schema.get("discriminator")
        if isinstance(choices, list):
            # A choice may come with a label.
            return Choice(parts=[self.build(each[0] if isinstance(each, tuple) else each, config) for each in choices])
        by_tag = {str(getattr(key, "value", key)): self.build(each, config) for key, each in choices.items()}
        if callable(tag):
            return Choice(parts=list(by_tag.values()), hooks=frozenset([Hook.BEFORE]))
        keys = [str(path[0]) for path in _paths(tag) if len(path) == 1]
        return Choice(parts=list(by_tag.values()), tag_keys=keys, by_tag=by_tag)

    def _class(self, schema: Schema) -> Shape:
        cls = schema.get("generic_origin") or schema["cls"]
        config = schema.get("config", {})
        inner = schema["schema"]
        hooks = {Hook.BEFORE} if schema.get("custom_init") else set()
        if config.get("polymorphic_serialization"):
            hooks.add(Hook.AS_ANY)
        if schema.get("root_model"):
            root = Field("root", self.build(inner, config), ())
            return _hooked(Record(cls=cls, parts=[root.shape], fields={"root": root}, is_root=True), *hooks)
        # Validators of the whole class can stand between it and its fields.
        while "fields" not in inner and "schema" in inner:
            hooks.add(Hook.AFTER if inner["type"] == "function-after" else Hook.BEFORE)
            inner = inner["schema"]
        return _hooked(self._record(cls, inner, config), *hooks) if "fields" in inner else UNTYPED

    def _record(self, cls: type | None, schema: Schema, config: Schema) -> Record:
        declared = schema["fields"]
        if isinstance(declared, list):
            declared = {each["name"]: each for each in declared}
        fields = {name: self._field(name, each, config) for name, each in declared.items()}
        parts = [each.shape for each in fields.values()]
        extra = None
        behavior = schema.get("extra_behavior") or config.get("extra_fields_behavior")
        if behavior == "allow":
            extra = self.build(schema.get("extras_schema", _ANY), config)
            parts.append(extra)
        return Record(cls=cls, parts=parts, fields=fields, extra=extra, forbids_extra=behavior == "forbid")

    def _field(self, name: str, schema: Schema, config: Schema) -> Field:
        alias = schema.get("validation_alias") or schema.get("alias")
        paths = _paths(alias) if alias and config.get("validate_by_alias", True) else ()
        if not paths or config.get("validate_by_name", config.get("populate_by_name")):
            paths += ((name,),)
        is_excluded = schema.get("serialization_exclude") or schema.get("init_only")
        return Field(
            name,
            self.build(schema["schema"], config),
            paths if schema.get("init", True) else (),
            is_required=schema.get("required", True) and schema["schema"]["type"] != "default",
            excludes=_always if is_excluded else schema.get("serialization_exclude_if"),
            written_alias=schema.get("serialization_alias"),
        )

    def _named_tuple(self, schema: Schema, config: Schema) -> Shape:
        fields = [self._field(each["name"], each, config) for each in schema["fields"]]
        by_name = {each.name: replace(each, paths=((index,), *each.paths)) for index, each in enumerate(fields)}
        return Record(cls=schema["cls"], parts=[each.shape for each in fields], fields=by_name)


def _hooked(shape: Shape, *hooks: Hook) -> Shape:
    return Choice(parts=[shape], hooks=frozenset(hooks)) if hooks else shape


def _is_pydantics(function: object) -> bool:
    module = getattr(getattr(function, "func", function), "__module__", None)
    return str(module).partition(".")[0] == "pydantic"


def _paths(alias: Any) -> tuple[Path, ...]:
    """Return the paths of an alias, which is a key, a path, or a list of paths."""
    if isinstance(alias, str):
        return ((alias,),)
    return tuple(map(tuple, alias)) if isinstance(alias[0], list) else (tuple(alias),)


def _always(_: object) -> bool:
    return True


def _validator(schema: Any, config: Any) -> Any:
    return SchemaValidator(schema, config)


def _reads(validator: Any, data: bytes) -> bool:
    try:
        validator.validate_json(data, strict=False)
    except ValueError, NotImplementedError:
        return False
    return True


def members(shapes: Iterable[Shape]) -> Iterator[Shape]:
    """Yield the shapes that a value can have, with each choice replaced by its parts."""
    for shape in shapes:
        if isinstance(shape, Choice):
            yield from members(shape.parts)
        else:
            yield shape
