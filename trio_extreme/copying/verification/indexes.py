"""Finds the user-defined indexes that a target lacks. Their definitions are the server's own, and are not copied."""

from trio_extreme.copying.reading.servers import Source, parse_object
from trio_extreme.copying.reading.system_streams import ALL_INDEXES, INDEX
from trio_extreme.copying.state.pair import Pair
from trio_extreme.errors import AccessDenied


async def describe_missing_indexes(pair: Pair) -> list[str]:
    """Return a sentence for each index that only the source has."""
    try:
        names = await _read_names(pair.source)
        if names:
            names -= await _read_names(pair.target)
    except AccessDenied as error:
        return [f"user-defined indexes are not copied, and cannot be compared: {error}"]
    return [
        f"the target lacks user-defined index {name!r}: create it as the source's stream {INDEX + name!r} defines it"
        for name in sorted(names)
    ]


async def _read_names(side: Source) -> set[str]:
    names: set[str] = set()
    async for page in side.pages(ALL_INDEXES):
        for event in page:
            name = parse_object(event).get("name")
            if not isinstance(name, str):
                continue
            if event.type == "$IndexCreated":
                names.add(name)
            elif event.type == "$IndexDeleted":
                names.discard(name)
    return names
