"""The public names are complete and have docstrings."""

import ast
import inspect
import re
from annotationlib import Format, get_annotations
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

import trio_extreme
from tests.interface.record import members_of
from trio_extreme import Connection, errors, messages
from trio_extreme.embedded.faults import Faults
from trio_extreme.testing.threaded import EventStoreServer, serve_event_store
from trio_extreme.wire.commands import MESSAGES

SOURCES = Path(trio_extreme.__file__).parent
EXPORTED = {name: getattr(trio_extreme, name) for name in trio_extreme.__all__}
PUBLIC_MODULES = [
    "",
    ".aio",
    ".blocking",
    ".browsing",
    ".checkpoints",
    ".checkpoints.django",
    ".checkpoints.sqlalchemy",
    ".copying",
    ".embedded",
    ".telemetry",
    ".testing",
    ".testing.aio",
    ".testing.blocking",
]
METHODS = {name: method for name, method in inspect.getmembers(Connection, callable) if not name.startswith("_")}


def is_ours(value):
    return (inspect.isclass(value) or inspect.isroutine(value)) and "trio_extreme" in (value.__module__ or "")


def with_members(values):
    """Yield the classes and functions among these values, and the public methods and properties of the classes."""
    for value in filter(is_ours, values):
        yield value
        if inspect.isclass(value):
            members = [getattr(value, name, None) for name in members_of(value)]
            yield from filter(is_ours, [getattr(member, "fget", member) for member in members])


@pytest.fixture(scope="module")
def client_statements():
    """The top-level statements of the client's modules."""
    return [
        statement
        for path in SOURCES.rglob("*.py")
        if path.relative_to(SOURCES).parts[0] not in {"embedded", "cli", "testing", "__init__.py"}
        for statement in ast.parse(path.read_text("utf-8")).body
    ]


def test_all_lists_every_public_name_once():
    names = [name for name in dir(trio_extreme) if not isinstance(getattr(trio_extreme, name), ModuleType)]
    public = [name for name in names if not name.startswith("_")]
    assert sorted(trio_extreme.__all__) == sorted([*public, "__version__"])


@pytest.mark.slow
def test_types_in_public_signatures_are_exported(client_statements):
    """Otherwise a program could not annotate a function with them."""
    types = {node.name for node in client_statements if isinstance(node, ast.ClassDef)}
    for node in client_statements:
        if isinstance(node, ast.AnnAssign) and ast.unparse(node.annotation) == "TypeAlias":
            types.add(ast.unparse(node.target))
        elif isinstance(node, ast.TypeAlias):
            types.add(node.name.id)
    used = {
        name: value.__qualname__
        for value in with_members(EXPORTED.values())
        for parameter, annotation in get_annotations(value, format=Format.STRING).items()
        for name in re.findall(r"(?<![.\w])\w+", str(annotation))
        if name in types and not parameter.startswith("_")
    }
    assert {"WriteResult", "Handler"} <= used.keys()
    # `Connect` is a seam for tests. For the others, a program writes plain tuples, mappings and strings.
    unexported = {"Connect", "Endpoint", "EndpointMap", "UncopiedGroup", "Mode", "Seed"}
    assert {name: user for name, user in used.items() if name not in {*EXPORTED, *unexported}} == {}


@pytest.mark.parametrize("union", ["Notice", "Change", "OnError"])
def test_a_public_union_works_in_isinstance(union):
    assert not isinstance("text", EXPORTED[union])


def test_public_signatures_can_be_inspected():
    modules = [import_module(f"trio_extreme{name}") for name in PUBLIC_MODULES]
    values = [getattr(module, name) for module in modules for name in module.__all__]
    functions = [
        getattr(value, "__init__", None) if inspect.isclass(value) else value
        for value in with_members([*values, Faults])
    ]
    signatures = [inspect.signature(function) for function in filter(inspect.isfunction, functions)]
    assert len(signatures) > 300


def test_errors_that_the_client_uses_are_exported(client_statements):
    imports = [node for node in client_statements if getattr(node, "module", None) == errors.__name__]
    used = {alias.name for node in imports for alias in node.names if inspect.isclass(getattr(errors, alias.name))}
    assert "ConnectionLost" in used
    assert used <= EXPORTED.keys()


def test_errors_share_one_base():
    for value in EXPORTED.values():
        if inspect.isclass(value) and issubclass(value, Exception):
            assert issubclass(value, trio_extreme.TrioExtremeError)


def test_public_classes_functions_and_methods_have_docstrings():
    modules = [import_module(f"trio_extreme{name}") for name in PUBLIC_MODULES]
    values = [getattr(module, name) for module in modules for name in module.__all__]
    public = {*with_members([*values, *map(type, values), Faults, EventStoreServer, serve_event_store])}
    assert {Faults.restart, trio_extreme.Listener.status.fget, trio_extreme.Settings.from_url} <= public
    undocumented = [
        f"{value.__module__}.{value.__qualname__}"
        for value in public
        # A dataclass without a docstring shows its signature.
        if not value.__name__.startswith("__") and (not value.__doc__ or value.__doc__.startswith(f"{value.__name__}("))
    ]
    assert sorted(undocumented) == []


POSITIONAL = {"stream", "events", "appends", "number", "message", "group", "settings", "metadata", "acl", "id", "time"}


@pytest.mark.parametrize("name", METHODS)
def test_a_method_has_a_summary_keyword_only_options_and_credentials(name):
    summary = METHODS[name].__doc__.splitlines()[0]
    assert summary.endswith(".") or ":" in summary
    parameters = inspect.signature(METHODS[name]).parameters
    positional = {each.name for each in parameters.values() if each.kind is each.POSITIONAL_OR_KEYWORD}
    assert positional <= {"self", *POSITIONAL}
    assert ("credentials" in parameters) is (name not in ("statistics", "changes"))


def test_every_request_and_reply_has_a_public_message():
    public = {getattr(messages, name) for name in messages.__all__}
    private = {message.DESCRIPTOR.name for message in MESSAGES.values() if message not in public}
    internal = {"StreamEventAppeared", "IdentifyClient", "NotHandled", "CheckpointReached"}
    assert {name for name in private if "subscri" not in name.lower()} <= internal
