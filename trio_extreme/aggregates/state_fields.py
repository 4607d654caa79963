"""Names the fields of a state's classes, so that `snapshots.py` can skip a snapshot that was made with other fields.

Reading such a snapshot would succeed, and silently give a new field its default.

The result is stored, and compared by later releases. It must not depend on the names of classes, or on the order of
fields or of a union's members.
"""

from collections.abc import Iterator

from trio_extreme.model.typed.shapes import Choice, Field, Record, Shape


def list_fields(state: Shape) -> list[str]:
    """Return a line for each class and each field that holds it, such as `status[active]: kind since`."""
    # With the class, so that two members of a union count twice even if they have the same fields.
    lines: set[tuple[str, type | None]] = set()
    seen: set[tuple[str, str, Shape]] = set()
    waiting = [("state", "", state)]
    while waiting:
        entry = waiting.pop()
        if entry in seen:
            continue
        seen.add(entry)
        holder, tag, shape = entry
        if isinstance(shape, Record):
            names = " ".join(sorted(map(_name_with_key, shape.fields.values())))
            lines.add((f"{holder}{tag}: {names}", shape.cls))
        waiting += _parts_of(holder, tag, shape)
    return sorted(line for line, _ in lines)


def _parts_of(holder: str, tag: str, shape: Shape) -> Iterator[tuple[str, str, Shape]]:
    """Yield the shapes directly inside a shape, each after the field that holds it and the tag that selects it."""
    if isinstance(shape, Record):
        yield from ((name, "", field.shape) for name, field in shape.fields.items())
        if shape.extra is not None:
            yield "*", "", shape.extra
    elif isinstance(shape, Choice) and shape.by_tag:
        yield from ((holder, f"[{value}]", part) for value, part in shape.by_tag.items())
    else:
        yield from ((holder, tag, part) for part in shape.parts)


def _name_with_key(field: Field) -> str:
    """Return a field's name, with its alias or its index in a named tuple. These decide which value it gets."""
    key = ".".join(map(str, field.paths[0])) if field.paths else field.name
    return field.name if key == field.name else f"{field.name}={key}"
