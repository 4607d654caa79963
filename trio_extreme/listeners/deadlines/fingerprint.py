"""A digest of all that some functions can reach, from which `Deadlines` learns whether a deploy may have changed them.

It covers bytecode, defaults, closures, the globals that the code names, classes, and the state of other objects. So it
also changes with a constant from the environment. It does not cover line numbers, or what a function reads from a file.

Rule 1: in doubt, the digest changes. A needless change costs a sweep, and a missed change makes deadlines late.
Rule 2: the standard library, pydantic and this library count only by name, because their caches differ by process.
"""

import dis
import os
import sys
from annotationlib import Format
from collections.abc import Iterable
from datetime import date, time, timedelta
from decimal import Decimal
from functools import cached_property
from hashlib import sha256
from re import Pattern
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    LazyImportType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, TypeAliasType, get_args, get_origin, get_type_hints
from uuid import uuid4
from weakref import WeakKeyDictionary

from trio_extreme.aggregates.event_types import EventTypes

_LIBRARIES = (sys.stdlib_module_names | {"pydantic", "pydantic_core", "trio_extreme", "trio"}) - {"__main__"}
_ATOMS = (type(None), bool, int, float, str, bytes, Decimal, date, time, timedelta)
_SLOTS = (MemberDescriptorType, GetSetDescriptorType)
_MAX_OBJECTS = 100_000


def fingerprint_of(*roots: object) -> str:
    """Return the digest, or a random text if it cannot be computed."""
    walk = _Walk()
    try:
        walk.add(roots)
    except Exception:  # noqa: BLE001 - the program's objects can raise anything, and in doubt the digest changes
        return uuid4().hex
    return walk.digest.hexdigest()[:32]


class _Walk:
    def __init__(self) -> None:
        self.digest = sha256()
        # It keeps each object alive, so that no other gets its id.
        self._seen: dict[int, tuple[int, object]] = {}

    def add(self, value: Any) -> None:
        kind = type(value)
        if kind in _ATOMS:
            self._write(repr(value))
            return
        # Whether two equal constants are one object depends on how their module was loaded.
        if kind not in (tuple, frozenset, CodeType):
            if id(value) in self._seen:
                self._write(f"#{self._seen[id(value)][0]}")
                return
            if len(self._seen) >= _MAX_OBJECTS:
                raise OverflowError
            self._seen[id(value)] = len(self._seen), value
        self._write(f"{kind.__name__}(")
        for part in _parts_of(value):
            self.add(part)
        self._write(")")

    def _write(self, text: str) -> None:
        self.digest.update(text.encode(errors="backslashreplace") + b"\0")


def _is_library(module: object) -> bool:
    return isinstance(module, str) and module.partition(".")[0] in _LIBRARIES


def _parts_of(value: Any) -> Iterable[object]:  # noqa: PLR0911 - one branch for each kind of object
    # Not `isinstance`, which a proxy answers for its target.
    kind = type(value)
    if kind in (tuple, list):
        return tuple(value)
    if kind in (dict, frozendict, MappingProxyType):
        return tuple(value.items())
    if kind in (set, frozenset):
        return sorted(value, key=repr)
    if kind is CodeType:
        return value.co_code, value.co_exceptiontable, value.co_names, value.co_varnames, value.co_consts
    if kind is FunctionType:
        return _parts_of_function(value)
    if kind is MethodType:
        return value.__func__, value.__self__
    if kind is BuiltinFunctionType:
        return value.__qualname__, value.__self__
    if issubclass(kind, type):
        return _parts_of_class(value)
    if issubclass(kind, ModuleType):
        return [value.__name__] if _is_library(value.__name__) else _members_of(vars(value))
    return _parts_of_object(value)


def _parts_of_object(value: Any) -> Iterable[object]:  # noqa: C901, PLR0911 - as above
    kind = type(value)
    if kind is LazyImportType:
        return [value.resolve()]
    if kind is TypeAliasType:
        return [value.__value__]
    if kind is Pattern:
        return value.pattern, value.flags
    if issubclass(kind, property):
        return value.fget, value.fset
    if issubclass(kind, cached_property):
        return [value.func]
    if (origin := get_origin(value)) is not None:
        return origin, get_args(value)
    if kind is WeakKeyDictionary:
        # A cache, as in `singledispatch`.
        return ()
    if kind.__module__.startswith("trio_extreme.") and not issubclass(kind, (EventTypes, tuple)):
        return ()
    # A decorator such as `classmethod` or `cache`.
    if _is_library(kind.__module__) and hasattr(value, "__wrapped__"):
        return [value.__wrapped__]
    try:
        reduced = value.__reduce_ex__(4)
    except TypeError:
        return [repr(value)]
    # The fourth and the fifth item are iterators.
    return [reduced] if isinstance(reduced, str) else [*reduced[:3], *(list(each or ()) for each in reduced[3:5])]


def _parts_of_function(function: FunctionType) -> Iterable[object]:
    closure = [cell.cell_contents for cell in function.__closure__ or ()]
    if function is os.getenv:
        return [os.environ]
    if _is_library(function.__globals__.get("__name__")):
        # It may be the wrapper of a decorator.
        return function.__qualname__, closure
    names = _names_in(function.__code__)
    named = _look_up(names, function.__globals__, frozenset())
    return function.__code__, function.__defaults__, function.__kwdefaults__, closure, named


def _names_in(code: CodeType) -> list[str]:
    """Return the global names and the attribute names that some code uses."""
    names = list(code.co_names)
    for instruction in dis.get_instructions(code):
        if instruction.opname == "IMPORT_NAME" and not _is_library(instruction.argval):
            # The module may not be loaded yet.
            raise ImportError
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names += _names_in(constant)
    return names


def _look_up(names: list[str], namespace: dict[str, Any], outer: frozenset[int]) -> list[object]:
    """Return the values of these names. Of a module, only the members with these names count."""
    found: list[object] = []
    for name in dict.fromkeys(names):
        if name in namespace:
            value = namespace[name]
            value = value.resolve() if type(value) is LazyImportType else value
            if type(value) is ModuleType and id(value) not in outer:
                members = _look_up(names, vars(value), outer | {id(value)})
                # If no member is named, the code passes the module on.
                value = members or value
            found.append((name, value))
    return found


def _parts_of_class(cls: type) -> Iterable[object]:
    if _is_library(cls.__module__):
        return cls.__module__, cls.__qualname__
    # The classes of an event's fields have methods too, and only the annotations lead to them.
    hints = get_type_hints(cls, include_extras=True, format=Format.FORWARDREF)
    fields = {name: hint for name, hint in hints.items() if not name.startswith("__") and name != "model_config"}
    return cls.__qualname__, cls.__bases__, fields, _members_of(vars(cls)), vars(cls).get("__pydantic_fields__")


def _members_of(namespace: Any) -> list[tuple[str, object]]:
    """Return the members of a class or a module, without those that the interpreter and the libraries add."""
    return [
        (name, value)
        for name, value in sorted(namespace.items())
        if not name.startswith(("__annotate", "_abc_"))
        and type(value) not in _SLOTS
        and (type(value) is FunctionType or not name.startswith("__"))
    ]
