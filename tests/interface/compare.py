"""Compares a record with today's interface. A missing name is a break, and a new name never is."""

import ast
import inspect
import re

CALLED = re.compile(r"([a-z ]+)\((.*)\)")


def breaks(released, table):
    """Yield one line for each difference that a program can notice, with the old and the new state."""
    for path, before in released.items():
        if path not in table:
            yield f"{path} is gone"
        elif before not in (None, table[path]):
            yield from changes(path, before, table[path] or "")


def changes(path, before, after):
    (use, parameters), (use_today, parameters_today) = split(before), split(after)
    if use != use_today:
        yield f"{path} was `{use}`, and is `{use_today}`"
    if parameters is None:
        return
    released, offered = signature(parameters), signature(parameters_today or "")
    for name, given in released.parameters.items():
        today = offered.parameters.get(name)
        default = "gone" if today is None or today.default is today.empty else today.default
        if given.default not in (given.empty, default):
            yield f"{path}: the default of {name} was {given.default}, and is {default}"
    if reason := why_not(released, offered):
        yield f"{path}({parameters}) is now ({parameters_today}): {reason}"


def split(entry):
    """Return how a thing is used, and its parameters if it is called."""
    return called.groups() if (called := CALLED.fullmatch(entry)) else (entry, None)


def signature(parameters):
    """Return the signature, with the text of each default in its place."""
    tree = ast.parse(f"lambda {parameters}: 0", mode="eval")
    for defaults in (tree.body.args.defaults, tree.body.args.kw_defaults):
        defaults[:] = [default and ast.Constant(ast.unparse(default)) for default in defaults]
    return inspect.signature(eval(ast.unparse(tree)))  # noqa: S307 - our own record


def why_not(released, offered):
    """Say why a call that the released signature takes fails today, or means something else."""
    for needed_only in (True, False):
        for by_name in (True, False):
            positional, keywords = call(released, needed_only=needed_only, by_name=by_name)
            try:
                taken = offered.bind(*positional, **keywords).arguments
            except TypeError as error:
                return str(error)
            if wrong := [name for name, value in taken.items() if isinstance(value, str) and value != name]:
                return f"{wrong} took the place of others"
    return ""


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
