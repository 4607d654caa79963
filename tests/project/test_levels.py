"""Which room may import which: a module imports from the rooms above its own in the table, and from its own room.

No two modules import each other, not even for types, however long the way round is.
"""

from __future__ import annotations

import ast
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import pytest

PACKAGE = "trio_extreme"
SOURCES = Path(__file__).parents[2] / PACKAGE


class Level(NamedTuple):
    rooms: tuple[str, ...]
    #: Pure rooms do not know Trio, not even its types.
    pure: bool = False


# From the bottom. Rooms of one level do not import each other.
LEVELS = [
    Level(("errors",), pure=True),
    Level(("model",), pure=True),
    Level(("wire", "net")),
    Level(("grpc",)),
    Level(("messages",), pure=True),
    Level(("operations",), pure=True),
    Level(("engine",)),
    Level(("gateway",)),
    Level(("reading",)),
    Level(("client",)),
    Level(("listeners",)),
    Level(("browsing", "checkpoints", "copying", "telemetry")),
    # The public names.
    Level(("",)),
    Level(("testing",)),
    Level(("cli",)),
    Level(("__main__",)),
]
DEPTHS = {room: depth for depth, level in enumerate(LEVELS) for room in level.rooms}
PURE = {room for level in LEVELS for room in level.rooms if level.pure} | {"wire"}
# The embedded node shares values, bytes and streams with the client and no logic, so that the two cannot agree on a
# mistake.
NODE = "embedded"
NODE_MAY_IMPORT = {"errors", "model", "wire", "messages", "net", "grpc"}
MAY_IMPORT_NODE = {"testing", "cli"}


def violations(sources):
    """Return the problems of these modules, given by their dotted names inside the package and their sources."""
    return [
        f"{module or '__init__'}: {complaint}"
        for module, source in sources.items()
        for complaint in complaints(top(module), source)
    ]


def top(module):
    return module.partition(".")[0]


def complaints(name, source):
    if name not in DEPTHS and name != NODE:
        yield "is in no room of the table"
        return
    for imported in imports(source):
        if imported.startswith("."):
            yield "imports by a relative name"
        elif imported == "trio" or imported.startswith("trio."):
            if name in PURE:
                yield "is pure and imports trio"
        elif imported == PACKAGE or imported.startswith(f"{PACKAGE}."):
            target = top(imported.removeprefix(PACKAGE).removeprefix("."))
            if not may_import(name, target):
                yield f"may not import {imported}"


def may_import(name, target):
    if name == target:
        return True
    if target == NODE:
        return name in MAY_IMPORT_NODE
    if name == NODE:
        return target in NODE_MAY_IMPORT
    return target in DEPTHS and DEPTHS[target] < DEPTHS[name]


def imports(source):
    """Everything imported anywhere: in functions too, and where only type checkers look."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level:
            yield "."
        elif isinstance(node, ast.ImportFrom):
            yield from imported_from(node.module or "", [alias.name for alias in node.names])


def imported_from(module, names):
    """`from trio_extreme import errors` imports the module errors; other names there are the package's own."""
    if module != PACKAGE:
        yield module
        return
    for name in names:
        yield f"{PACKAGE}.{name}" if name in DEPTHS or name == NODE else PACKAGE


def modules_on_disk():
    found = {}
    for path in SOURCES.rglob("*.py"):
        parts = path.relative_to(SOURCES).with_suffix("").parts
        found[".".join(part for part in parts if part != "__init__")] = path.read_text()
    return found


def test_every_module_imports_from_rooms_below():
    found = modules_on_disk()
    assert "wire.framing" in found
    assert violations(found) == []


def cycle(sources):
    """Modules that import each other in a ring, or an empty list."""
    graph = {module: {*imported_modules(source, sources)} - {module} for module, source in sources.items() if module}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


def imported_modules(source, known):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith(f"{PACKAGE}."):
            module = (node.module or "").removeprefix(f"{PACKAGE}.")
            inner = {f"{module}.{alias.name}" for alias in node.names} & known.keys()
            yield from inner or ({module} & known.keys())


def test_no_modules_import_each_other():
    assert cycle(modules_on_disk()) == []


def test_a_ring_of_imports_is_found():
    ring = {
        "engine.a": "from trio_extreme.engine.b import x",
        "engine.b": "if TYPE_CHECKING:\n    from trio_extreme.engine import c",
        "engine.c": "from trio_extreme.engine.a import z",
    }
    assert set(cycle(ring)) == set(ring)
    assert cycle({**ring, "engine.c": ""}) == []


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("model.events", "from trio_extreme.model.values import Position"),
        ("wire.framing", "from trio_extreme.wire.commands import Command"),
        ("operations.writing", "from trio_extreme import messages"),
        ("engine.session", "import trio\nfrom trio_extreme.engine.outbox import Outbox"),
        ("", "from trio_extreme.client.connection import open_connection"),
        ("cli.demo", "from trio_extreme import open_connection\nfrom trio_extreme.embedded import open_node"),
        ("embedded.node", "from trio_extreme.embedded.storage.store import Store\nfrom trio_extreme.net.http import x"),
    ],
)
def test_what_the_table_allows(module, source):
    assert violations({module: source}) == []


@pytest.mark.parametrize(
    ("module", "source", "complaint"),
    [
        ("helpers", "", "is in no room"),
        ("errors", "from trio_extreme.model.events import Event", "may not import trio_extreme.model.events"),
        ("wire.framing", "def f():\n    import trio_extreme.engine", "may not import trio_extreme.engine"),
        ("wire.framing", "from trio_extreme.net.http import x", "may not import trio_extreme.net.http"),
        ("model.settings", "if TYPE_CHECKING:\n    import trio", "is pure and imports trio"),
        ("operations.writing", "from trio.abc import Stream", "is pure and imports trio"),
        ("engine.engine", "from trio_extreme import Settings", "may not import trio_extreme"),
        ("engine.engine", "from trio_extreme import client", "may not import trio_extreme.client"),
        ("engine.engine", "from . import session", "relative name"),
        ("client.connection", "from trio_extreme.embedded import x", "may not import trio_extreme.embedded"),
        ("", "from trio_extreme import embedded", "may not import trio_extreme.embedded"),
        ("embedded.node", "from trio_extreme.operations import x", "may not import trio_extreme.operations"),
        ("embedded.node", "from trio_extreme.client.connection import x", "may not import trio_extreme.client"),
        ("client.connection", "from trio_extreme.cli import main", "may not import trio_extreme.cli"),
    ],
)
def test_what_the_table_forbids(module, source, complaint):
    (found,) = violations({module: source})
    assert complaint in found
