"""Generates a class of the asyncio or blocking API from a Trio class, so that no method is written three times.

Each public method becomes a method that forwards its call to Trio's background thread. An async method stays async for
asyncio, and becomes a plain method in the blocking API. A property is read directly from the wrapped object. Signatures
are kept, and docstrings are reworded for the API, as from `async with` to `with`.

`classes.py` calls `derive` for each class. The generator of the `.pyi` stubs uses `INTERNAL` and `reword` too, so that
the stubs match the classes.
"""

import inspect
import re
from collections.abc import Callable, Iterator
from functools import update_wrapper
from types import FunctionType
from typing import Any

from trio_extreme.bridge.threading_rules import PASSWORD_NAMES, WITH_PASSWORDS
from trio_extreme.bridge.wrappers import OnConnection, Wrapper
from trio_extreme.model.secrets import hide

INTERNAL = {"end", "next_list", "next_list_with_notices", "next_with_notices"}
"""Members that are for the library itself, although their names have no underscore."""

# Each pattern begins with plain text. `re` finds that quickly, and every program rewords all docstrings at its start.
_WORDS = {
    r"`await nursery\.start\(listener\.run\)` returns": "It calls `task_status.started()`",
    r" It opens no nursery, so it works in an async generator\.": "",
    r"for as long as its nursery lasts": "until it is cancelled",
}
_BLOCKING_WORDS = {
    r"`run` it as a task": "Call `run`",
    r"async (with|for)\b": r"\1",
    r"await ": "",
    r"async iterator\b": "iterator",
    r"returns(\s+)nothing awaitable": r"is\1async",
    r"coroutine function\b": "function",
    r"\.\s+`function`\s+may\s+be\s+async\.": ".",
    # A thread does not inherit context variables, as a task does.
    r"in tasks started by that function\.(?=\n\n( *))": (
        r"in threads to which that function has passed its context, for example with\n"
        r"\1`contextvars.copy_context().run`."
    ),
    r" Other tasks run whenever a list is\s+fetched, and after `TURN` seconds of a loop whose body never waits\.": "",
    r"task(?<=\btask)(s?)\b": r"thread\1",
}


def reword(text: str, *, is_blocking: bool) -> str:
    """Return a docstring in the words of the asyncio or blocking API."""
    for pattern, replacement in (_WORDS | _BLOCKING_WORDS if is_blocking else _WORDS).items():
        text = re.sub(pattern, replacement, text)
    return text


def public_members(original: type) -> Iterator[tuple[str, Any]]:
    """Yield the methods and properties that a wrapper has, in the order of their definitions."""
    members: dict[str, Any] = {}
    for each in original.__mro__:
        members |= {name: member for name, member in vars(each).items() if name not in members}
    for name, member in members.items():
        if name[0] != "_" and name not in INTERNAL and (inspect.isfunction(member) or isinstance(member, property)):
            yield name, member


def derive(original: type, bases: tuple[type, ...], *, is_blocking: bool) -> type[Wrapper]:
    """Return a class with the members of `original`. A base's method `_own_NAME` replaces the method `NAME`."""
    made: Any = type(original.__name__, bases, {"_original": original})
    made.__module__ = made._call.module  # noqa: SLF001 - the other half of Wrapper
    made.__doc__ = reword(original.__doc__ or "", is_blocking=is_blocking)
    if any(issubclass(base, OnConnection) for base in bases):
        made.__signature__ = inspect.signature(original)
    for name, member in public_members(original):
        if isinstance(member, property):
            setattr(made, name, _property(name, member, is_blocking=is_blocking))
            continue
        method = _method(name, member, getattr(made, f"_own_{name}", None), is_blocking=is_blocking)
        update_wrapper(method, member)
        method.__module__ = made.__module__
        method.__doc__ = reword(member.__doc__ or "", is_blocking=is_blocking)
        setattr(made, name, method)
    return made  # type: ignore[no-any-return]


def _property(name: str, original: property, *, is_blocking: bool) -> property:
    def get(wrapper: Wrapper) -> Any:
        return getattr(wrapper._bind()[1], name)  # noqa: SLF001 - as above

    get.__doc__ = reword(original.__doc__ or "", is_blocking=is_blocking)
    return property(get)


def _method(name: str, original: Callable[..., Any], own: Any, *, is_blocking: bool) -> Callable[..., Any]:
    def plain(wrapper: Wrapper, /, *args: Any, **options: Any) -> Any:
        return wrapper._call_plain(name, args, options)  # noqa: SLF001 - as above

    async def awaited(wrapper: Wrapper, /, *args: Any, **options: Any) -> Any:
        if name in WITH_PASSWORDS:
            args, options = _hide_passwords(args, options)
        return await (own(wrapper, *args, **options) if own else wrapper._call_async(name, args, options))  # noqa: SLF001

    def blocking(wrapper: Wrapper, /, *args: Any, **options: Any) -> Any:
        if name in WITH_PASSWORDS:
            args, options = _hide_passwords(args, options)
        return wrapper._call.complete(awaited(wrapper, *args, **options))  # noqa: SLF001 - as above

    if not inspect.iscoroutinefunction(original):
        return _copy_function(own) if own else plain
    return blocking if is_blocking else awaited


def _hide_passwords(args: tuple[Any, ...], options: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    hidden = {name: hide(value) for name, value in options.items() if name in PASSWORD_NAMES}
    return (*args[:1], *map(hide, args[1:])), options | hidden


def _copy_function(function: FunctionType) -> FunctionType:
    """Return a function that can get another name and docstring. A wrapper would slow down each `db.defer`."""
    copy = FunctionType(function.__code__, function.__globals__, None, function.__defaults__, function.__closure__)
    copy.__kwdefaults__ = function.__kwdefaults__
    return copy
