"""Finds the type arguments of the generic classes in a body, such as `Decimal` for a field `Range[Decimal]`.

pydantic's schema has one record for each such type, but names only its class. So the shapes and the annotations are
followed side by side. Both list the classes of a field in the same order.
"""

from collections import defaultdict
from collections.abc import Container, Iterator
from typing import Any, is_typeddict

from trio_extreme.model.typed.shapes import Record, Shape
from trio_extreme.model.typed.type_forms import class_of, field_type, records_in


def declared_types(cls: type, root: Shape, ways: Container[Shape]) -> dict[Record, list[Any]]:
    """Return the types that each record on these ways is declared as. `root` is the shape of `cls`."""
    found: defaultdict[Record, list[Any]] = defaultdict(list)
    waiting: list[tuple[Shape, Any]] = [(root, cls)]
    while waiting:
        for record, form in _pair(*waiting.pop()):
            if record in ways and form not in found[record]:
                found[record].append(form)
                fields = [field for field in record.fields.values() if field.shape in ways]
                waiting += [(field.shape, field_type(form, field.name)) for field in fields]
    return dict(found)


def _pair(shape: Shape, annotation: Any) -> Iterator[tuple[Record, Any]]:
    forms = list(records_in(annotation))
    for record in _outermost_records(shape, ()):
        for index, form in enumerate(forms):
            if class_of(form) is record.cls or (record.cls is None and is_typeddict(class_of(form))):
                yield record, forms.pop(index)
                break


def _outermost_records(shape: Shape, around: tuple[Shape, ...]) -> Iterator[Record]:
    if isinstance(shape, Record):
        yield shape
    elif shape not in around:
        for part in shape.parts:
            yield from _outermost_records(part, (*around, shape))
