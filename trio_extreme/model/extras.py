"""Telling an optional package that is missing from one that is installed and fails to import.

Both raise `ImportError`. Only the first is cured by installing the package, so the second keeps its own error, which
names the cause: a library that does not load, a dependency that is missing, or a release that is too old.
"""

from importlib.util import find_spec


def is_installed(module: str) -> bool:
    """Return whether Python finds a module. This imports only the packages above it."""
    parent = module.rpartition(".")[0]
    return (not parent or is_installed(parent)) and find_spec(module) is not None
