"""Finds the tests of a release that use only its public interface. It reads their source, and never runs them.

A test is left out if it

- is in one of `OTHER_FOLDERS`;
- uses something from the package whose name is not in the record of the release's interface;
- uses an attribute with a leading underscore, of anything but `self`;
- names an internal place in a string, as `monkeypatch.setattr` does; or
- uses a function, class, fixture or constant of its own file to which one of these applies.

The helpers of other files may use internals: they play a server, or run the command line.
"""

import ast
import re

OTHER_FOLDERS = {
    # They test the repository and its tools.
    *("benchmarks", "interface", "project", "released", "simulation", "soak", "typing"),
    # programs.py runs their programs.
    *("documents", "examples"),
    # Their fixtures hand out internal objects.
    *("http2", "net", "tcp", "wire"),
}
DOTTED_NAME = re.compile(r"trio_extreme(\.\w+)*")
DEFINITIONS = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef


def public_names(record):
    """Return the modules in the record of an interface and their exports, each by its last name.

    So a test may import a public class from the internal module that defines it.
    """
    paths = [key.rpartition(".") for key in record if DOTTED_NAME.fullmatch(key)]
    exports = [(module, name) for module, _, name in paths if module.islower()]
    return {name for _, name in exports} | {module.rpartition(".")[2] for module, _ in exports}


def public_tests(root, record):
    """Return the pytest ids of the tests below `root`, without their parameters."""
    public = public_names(record)
    return [
        f"{path.relative_to(root).as_posix()}::{name}"
        for path in sorted(root.glob("tests/*/**/test_*.py"))
        if path.relative_to(root).parts[1] not in OTHER_FOLDERS
        for name in tests_in(path.read_text("utf-8"), public)
    ]


def tests_in(source, public):
    """Return the names of a file's tests that use only the `public` names of the package."""
    statements = ast.parse(source).body
    internal = set()
    while more := {name for each in statements for name in internal_names(each, public, internal)} - internal:
        internal |= more
    names = [each.name for each in statements if isinstance(each, DEFINITIONS)]
    return [name for name in names if name.startswith(("test_", "Test")) and name not in internal]


def internal_names(statement, public, internal):
    """Return the names that a statement binds to something that is internal, or uses something internal."""
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return internal_imports(statement, public)
    if not any(is_internal(node, public, internal) for node in ast.walk(statement)):
        return []
    if isinstance(statement, DEFINITIONS):
        return [statement.name]
    return [node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]


def internal_imports(statement, public):
    prefix = f"{statement.module}." if isinstance(statement, ast.ImportFrom) else ""
    return [
        alias.asname or alias.name.partition(".")[0]
        for alias in statement.names
        if is_internal_path(prefix + alias.name, public)
    ]


def is_internal_path(text, public):
    return bool(DOTTED_NAME.fullmatch(text)) and text.rpartition(".")[2] not in public


def is_internal(node, public, internal):
    match node:
        case ast.Name(id=name) | ast.arg(arg=name):
            return name in internal
        case ast.Attribute(value=ast.Name(id="self")):
            return False
        case ast.Attribute(attr=name):
            return name.startswith("_") and not name.endswith("__")
        case ast.Constant(value=str(text)):
            return is_internal_path(text, public)
        case ast.Import() | ast.ImportFrom():
            return bool(internal_imports(node, public))
    return False
