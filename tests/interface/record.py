"""The public interface as a flat table, and what a later one may not take away.

`python -m tests.interface.record NAME` writes released/NAME.json. Do that when a version is released, and never change
a record to silence a failure.

A function is recorded as the parameters of a lambda (`...` is a default without a short literal), a command as a
function whose arguments are positional, and everything else by its name alone: attributes, members of enums, base
classes, choices. So a missing name is a break, and a new name never is.
"""

from __future__ import annotations

import ast
import dis
import importlib
import inspect
import json
import math
import sys
from enum import Enum
from importlib.metadata import entry_points
from keyword import iskeyword
from pathlib import Path

import click
import trio

from trio_extreme.cli.root import commands
from trio_extreme.embedded import open_node

RELEASED = Path(__file__).with_name("released")
MODULES = ["", ".embedded", ".testing", ".telemetry", ".messages", ".errors", ".checkpoints", ".copying"]
"""Every module that the documents import from."""
NOT_CALLED = {
    *("Admin", "Batches", "CatchUpSubscription", "ChangeIterator", "Cluster", "Connection", "Event", "Events"),
    *("Faults", "LiveSubscription", "LogEvent", "LogReader", "Node", "PersistentEvent", "PersistentSubscription"),
    *("PushedEvent", "RecordedEvent", "SqliteTransaction", "StreamReader", "Subscription", "TracedConnection"),
    *("Transaction", "WithNotices"),
}
"""Classes whose objects the library hands out: their constructors are its own affair."""
OF_NODES = {
    *("connect", "cut_connections", "faults", "host", "http_port", "isolate", "kill", "lag", "master", "nodes", "port"),
    *("rejoin", "replicas", "settings", "start", "version", "wait_for_master", "web_address"),
}
"""Of the many attributes of `Node` and `Cluster`, those that are for users."""
HIDDEN = {"ack_id_bytes", "lease", "named", "watch"}
"""Names without an underscore that only the library uses."""
SPECIAL = {
    *("__aenter__", "__aexit__", "__aiter__", "__anext__", "__await__", "__call__", "__enter__", "__exit__"),
    *("__getitem__", "__iter__", "__len__", "__lt__"),
}


def interface():
    """Return what users can name or call."""
    table = {}
    for module in (importlib.import_module(f"trio_extreme{name}") for name in MODULES):
        for name in getattr(module, "__all__", None) or defined_in(module):
            table |= describe(f"{module.__name__}.{name}", getattr(module, name))
    for group, name in [("console_scripts", "trio-extreme"), ("pytest11", "trio_extreme")]:
        (point,) = entry_points(group=group, name=name)
        table[f"entry point {group} {name}"] = None
        if group == "pytest11":
            table |= {f"fixture {fixture}": None for fixture in defined_in(point.load())}
    table |= describe("trio_extreme.embedded.Node.faults", trio.run(class_of_faults))
    return table | describe_command("trio-extreme", commands)


async def class_of_faults():
    async with open_node(port=None) as node:
        return type(node.faults)


def defined_in(module):
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and name not in HIDDEN and "trio_extreme" in getattr(value, "__module__", "")
    ]


def describe(path, value):
    if inspect.isroutine(value):
        return {path: parameters_of(value)}
    if not inspect.isclass(value):
        return {path: None}
    called = value.__name__ not in NOT_CALLED and not issubclass(value, Enum) and not hasattr(value, "DESCRIPTOR")
    table = {path: parameters_of(value) if called else None}
    table |= {f"{path} is a {base.__name__}": None for base in value.__mro__[1:-1] if is_public(base)}
    for name in members_of(value):
        member = inspect.getattr_static(value, name, None)
        table[f"{path}.{name}"] = parameters_of(getattr(value, name)) if is_method(member) else None
    return table


def is_public(base):
    return base.__module__ == "builtins" or base.__name__ in importlib.import_module("trio_extreme").__all__


def is_method(member):
    return inspect.isfunction(member) or isinstance(member, (classmethod, staticmethod))


def members_of(value):
    """Return the names of what its objects have, also of what only their constructor sets."""
    if hasattr(value, "DESCRIPTOR"):
        return [*value.DESCRIPTOR.fields_by_name, *value.DESCRIPTOR.enum_types_by_name]
    ours = [kind for kind in value.__mro__ if kind.__module__.startswith("trio_extreme")]
    names = {name for kind in ours for name in [*vars(kind), *vars(kind).get("__annotations__", ())]}
    for kind in ours:
        if inspect.isfunction(made := vars(kind).get("__init__")):
            names |= {step.argval for step in dis.get_instructions(made) if step.opname == "STORE_ATTR"}
    if value.__name__ in ("Cluster", "Node"):
        names &= OF_NODES
    return sorted(name for name in names - HIDDEN if not name.startswith("_") or name in SPECIAL)


def parameters_of(function):
    """Return the parameters as text, which is the same on every version of Python."""
    if inspect.isclass(function) and issubclass(function, Exception) and not inspect.isfunction(function.__init__):
        return "*args"
    signature = inspect.signature(function)
    plain = [
        parameter.replace(annotation=parameter.empty, default=short(parameter.default))
        for parameter in signature.parameters.values()
    ]
    return str(signature.replace(parameters=plain, return_annotation=signature.empty))[1:-1]


def short(default):
    if default is inspect.Parameter.empty or default == math.inf:
        return default
    try:
        return default if ast.literal_eval(repr(default)) == default else Dots()
    except (SyntaxError, ValueError):
        return Dots()


class Dots:
    def __repr__(self):
        return "..."


def describe_command(path, command):
    """Return the command, its options by all their names, what they can be, and the commands below it."""
    table, arguments, options = {}, [], []
    for given in command.params:
        is_argument = isinstance(given, click.Argument)
        name = given.name if is_argument else max(given.opts, key=len).strip("-").replace("-", "_")
        name += "_" if iskeyword(name) else ""
        default = Dots() if given.default in (None, False) else short(given.default)
        if is_argument and given.nargs == -1 and not given.required:
            table[f"{path} without {name}"] = None
        (arguments if is_argument else options).append(
            f"*{name}" if given.nargs == -1 else name if given.required else f"{name}={default!r}"
        )
        for flag in [name] if is_argument else [*given.opts, *given.secondary_opts]:
            kind = "flag" if getattr(given, "is_flag", False) else f"{given.nargs} value"
            table |= {} if is_argument else {f"{path} {flag} ({kind})": None}
            table |= {f"{path} {flag} {choice}": None for choice in getattr(given.type, "choices", ())}
    if options and not any(name.startswith("*") for name in arguments):
        arguments.append("*")
    table[path] = ", ".join([*arguments, *options])
    for name, below in getattr(command, "commands", {}).items():
        table |= describe_command(f"{path} {name}", below)
    return table


def breaks(released, table):
    """Yield a line for each thing that is gone, or can no longer be called as it could."""
    for path, parameters in released.items():
        if path not in table:
            yield f"{path} is gone"
        elif parameters is not None and (reason := why_not(parameters, table[path], named=" " not in path)):
            yield f"{path}({parameters}) is now ({table[path]}): {reason}"


def why_not(released, offered, *, named):
    """Say why a call that the released parameters take fails today, or means something else."""
    before, after = signature(released), signature(offered or "")
    for given in before.parameters.values():
        today = after.parameters.get(given.name)
        if today is not None and given.default not in (given.empty, ..., today.default):
            return f"the default of {given.name} changed"
    for needed_only in (True, False):
        for by_name in (True, False):
            positional, keywords = call(before, needed_only=needed_only, by_name=by_name)
            try:
                taken = after.bind(*positional, **keywords).arguments
            except TypeError as error:
                return str(error)
            if named and (wrong := [name for name, value in taken.items() if isinstance(value, str) and value != name]):
                return f"{wrong} took the place of others"
    return ""


def signature(parameters):
    return inspect.signature(eval(f"lambda {parameters}: 0", {"inf": math.inf}))  # noqa: S307 - our own record


def call(before, *, needed_only, by_name):
    """Return arguments that the signature takes, each its own name."""
    positional, keywords = [], {}
    for given in before.parameters.values():
        is_needed = given.default is given.empty and given.kind not in (given.VAR_POSITIONAL, given.VAR_KEYWORD)
        if needed_only and not is_needed:
            continue
        if given.kind is given.VAR_POSITIONAL:
            positional += [] if by_name else [0, 0]
        elif given.kind is given.POSITIONAL_ONLY or (given.kind is given.POSITIONAL_OR_KEYWORD and not by_name):
            positional.append(given.name)
        else:
            keywords[given.name if given.kind is not given.VAR_KEYWORD else "any_other_name"] = given.name
    return positional, keywords


if __name__ == "__main__":
    (RELEASED / f"{sys.argv[1]}.json").write_text(json.dumps(interface(), indent=0, sort_keys=True) + "\n")
