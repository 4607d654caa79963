"""Makes `copy.replace` and `dataclasses.replace` return what the method `replace` of a value returns.

These values know more than their fields, such as which settings the program has passed, or which permissions it has
removed. A copy that is built from the fields alone would lose that, and writing it could erase an ACL.

`dataclasses.replace` has no hook. It calls the class with the changes, followed by the attribute for each remaining
argument. So the first argument of these classes is `_original`, whose attribute is the value itself. It is an
`InitVar`, which `fields`, `asdict` and pickles omit.
"""

from dataclasses import InitVar, dataclass, replace
from itertools import takewhile
from typing import Any, Self


class _Itself:
    """An attribute that is the object itself. On the class it is None, which `dataclass` takes as the default."""

    def __get__(self, instance: object, owner: type | None = None) -> object:
        return instance


ITSELF: Any = _Itself()


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Replaceable:
    """The base of such values. If `__post_init__` gets an original, it must only call `_become_copy_of`."""

    _original: InitVar[Any] = ITSELF

    def replace(self, **changes: Any) -> Self:
        """Return a copy with some fields changed. Subclasses add what they know besides their fields."""
        return replace(self, **changes, _original=None)

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        # In each class, because `dataclass` overrides an inherited method.
        cls.__replace__ = cls.replace  # type: ignore[method-assign]

    def __new__(cls, *_: object, **given: object) -> Self:
        self = super().__new__(cls)
        if (original := given.get("_original")) is not None:
            # If the caller has passed the current value again, such as a default, only the order shows that.
            first = set(takewhile(lambda name: name != "_original", given))
            vars(self)["_changes"] = {
                name: value for name, value in given.items() if name in first or value is not getattr(original, name)
            }
        return self

    def _become_copy_of(self, original: Replaceable) -> None:
        copy = original.replace(**vars(self)["_changes"])
        vars(self).clear()
        vars(self).update(vars(copy))
