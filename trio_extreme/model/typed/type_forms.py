"""Looks inside the types that users write: unions, `type` aliases, `Annotated`, and generic classes with arguments.

Calls that take the class of an event use `event_classes`. Computed fields need the rest, because pydantic's schema has
neither the fields with `init=False` nor the arguments of a generic class.
"""

from annotationlib import Format, get_annotations
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from types import get_original_bases
from typing import Annotated, Any, TypeAliasType, TypeVar, Union, get_args, get_origin, get_type_hints, is_typeddict

lazy import pydantic

from trio_extreme.errors import InvalidArgument

type Arguments = Mapping[TypeVar, Any]


def is_type_form(given: object) -> bool:
    """Return whether this is a class, an alias, or a type with arguments, such as a union."""
    return isinstance(given, type | TypeAliasType) or get_origin(given) is not None


def event_classes(argument: str, given: object) -> list[type]:
    """Return the classes that a class, a union or an alias stands for, each once. Raises `InvalidArgument`."""
    return list(dict.fromkeys(_members(argument, given, ())))


def event_class(argument: str, given: object, remedy: str) -> type:
    """Return the only class that a type stands for. `remedy` is for a union."""
    first, *others = event_classes(argument, given)
    if others:
        raise InvalidArgument(f"{argument} must be one class, not the union {given!r}; {remedy}")
    return first


def _members(argument: str, form: Any, aliases: tuple[object, ...]) -> Iterator[type]:
    origin = get_origin(form)
    if isinstance(form, type):
        yield form
    elif isinstance(origin or form, TypeAliasType):
        if form in aliases:
            raise InvalidArgument(f"{argument}: the alias {form!r} is a member of itself; name only classes in it")
        yield from _members(argument, _value_of(form), (*aliases, form))
    elif origin is Union:
        for member in get_args(form):
            yield from _members(argument, member, aliases)
    elif origin is Annotated:
        inner, *extras = get_args(form)
        _refuse_conversions(argument, extras)
        yield from _members(argument, inner, aliases)
    elif isinstance(form, TypeVar):
        raise InvalidArgument(f"{argument}: the type parameter {form!r} needs an argument, as in Alias[Placed]")
    elif is_dataclass(origin):
        raise InvalidArgument(
            f"{argument}: an event cannot be a {form!r}, because its objects do not know their type arguments; "
            "declare an event class with a field of this type"
        )
    else:
        found = repr(form) if origin else f"an instance of {type(form).__name__}"
        raise InvalidArgument(f"{argument} must be a class, not {found}")


def _refuse_conversions(argument: str, extras: list[object]) -> None:
    """Reject validators and serializers, which would not run. The type name does the work of a discriminator."""
    for extra in extras:
        is_pydantics = hasattr(extra, "__get_pydantic_core_schema__")
        if is_pydantics and not isinstance(extra, pydantic.Discriminator | pydantic.Tag):
            raise InvalidArgument(
                f"{argument}: {type(extra).__name__} in Annotated[…] would have no effect, because only the class "
                "converts an event; move it into the class"
            )


def class_of(form: Any) -> Any:
    """Return a generic class or alias without its arguments, and anything else unchanged."""
    return get_origin(form) or _generic_model(form).get("origin") or form


def records_in(form: Any, aliases: tuple[object, ...] = ()) -> Iterator[Any]:
    """Yield the classes with fields that a type names, from left to right, each with its arguments."""
    cls = class_of(form)
    if isinstance(cls, TypeAliasType):
        if form not in aliases:
            yield from records_in(_value_of(form), (*aliases, form))
    elif is_dataclass(cls) or is_typeddict(cls) or _is_model(cls) or hasattr(cls, "_fields"):
        yield form
    else:
        for inner in get_args(form)[:1] if cls is Annotated else get_args(form):
            yield from records_in(inner, aliases)


def field_type(form: Any, name: str) -> Any:
    """Return the type of a field, with the arguments of `form` filled in. None if it names an unknown class."""
    if _is_model(form):
        return form.model_fields[name].annotation
    cls = class_of(form)
    # Another annotation may have a name that exists only for type checkers.
    declared = {each: get_annotations(each, format=Format.FORWARDREF) for each in cls.__mro__}
    owner = next(each for each, annotations in declared.items() if name in annotations)
    namespace = {"__module__": owner.__module__, "__type_params__": owner.__type_params__}
    alone = type("Alone", (), namespace | {"__annotations__": {name: declared[owner][name]}})
    try:
        annotation = get_type_hints(alone, localns={cls.__name__: cls}, include_extras=True)[name]
    except NameError:
        return None
    return _substitute(annotation, _arguments_of(_as_base(form, owner)))


def _is_model(form: object) -> bool:
    return isinstance(form, type) and issubclass(form, pydantic.BaseModel)


def _generic_model(form: object) -> Mapping[str, Any]:
    """Return the origin and the arguments of a generic pydantic model, which `typing` takes for a plain class."""
    return getattr(form, "__pydantic_generic_metadata__", {})


def _value_of(alias: Any) -> Any:
    return _substitute(class_of(alias).__value__, _arguments_of(alias))


def _as_base(form: Any, base: type) -> Any:
    """Return a base class with the arguments that `form` gives it."""
    while (cls := class_of(form)) is not base:
        parent = next(each for each in get_original_bases(cls) if base in getattr(class_of(each), "__mro__", ()))
        form = _substitute(parent, _arguments_of(form))
    return form


def _arguments_of(form: Any) -> Arguments:
    parameters = getattr(class_of(form), "__parameters__", ())
    if not all(isinstance(each, TypeVar) for each in parameters):
        # With `*Ts`, the position does not tell which argument belongs to a parameter.
        return {}
    arguments: dict[TypeVar, Any] = dict(zip(parameters, get_args(form), strict=False))
    for parameter in parameters:
        if parameter not in arguments and parameter.has_default():
            arguments[parameter] = _substitute(parameter.__default__, arguments)
    return arguments


def _substitute(form: Any, arguments: Arguments) -> Any:
    """Return a type with arguments in place of its type parameters. `form[…]` would miss those of pydantic models."""
    if isinstance(form, TypeVar):
        return arguments.get(form, form)
    old = get_args(form) or _generic_model(form).get("args", ())
    new = tuple(_substitute(each, arguments) for each in old)
    if all(one is other for one, other in zip(old, new, strict=True)):
        return form
    return class_of(form)[new[0] if len(new) == 1 else new]
