"""Writes aio.pyi and blocking.pyi from the library's own classes: `python -m tests.faces.stubs`."""

import ast
import builtins
import copy
import inspect
import sys
from functools import cache
from importlib import import_module
from pathlib import Path
from textwrap import dedent, indent
from typing import TypeVar

import trio_extreme
from trio_extreme.checkpoints import Checkpoints, TransactionalCheckpoints
from trio_extreme.faces.classes import KINDS
from trio_extreme.faces.deriving import INTERNAL, reword
from trio_extreme.faces.face import OnConnection, Root

FACES = ("aio", "blocking")
WRITTEN_BY_USERS = [trio_extreme.Handlers, Checkpoints, TransactionalCheckpoints]
"""Classes whose functions are plain in blocking code. Under asyncio they are the same as on Trio."""
SPECIAL = {"__aenter__": "__enter__", "__aexit__": "__exit__", "__aiter__": "__iter__", "__anext__": "__next__"}
HEAD = "# Written by `python -m tests.faces.stubs` from the classes for Trio. Change those, not this file."
OVERLAP = '# mypy: disable-error-code="overload-overlap"'
TASK_STATUS = "class _TaskStatus(Protocol):\n    def started(self) -> object: ..."


class _OfRoots:
    """What a face adds to `Connection` and `Admin`."""

    async def __aenter__(self) -> "Self": ...  # noqa: F821 - only its text is used
    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None: ...


def path_of(face):
    return Path(trio_extreme.__file__).with_name(f"{face}.pyi")


def definition_of(value):
    return ast.parse(dedent(inspect.getsource(value))).body[0]


def with_overloads_only(functions):
    """Leave out the implementation of an overloaded function, and give its docstring to the first overload."""
    kept, first = [], {}
    for function in functions:
        if "overload" in map(ast.unparse, function.decorator_list):
            first.setdefault(function.name, function)
        elif function.name in first:
            first[function.name].body = function.body
            continue
        kept.append(function)
    return kept


@cache
def statements_of(module):
    """Return the statement that imports or assigns each name at the top of a module."""
    found = {}
    for statement in ast.parse(inspect.getsource(module)).body:
        if isinstance(statement, ast.ImportFrom | ast.Import):
            found |= {alias.asname or alias.name: statement for alias in statement.names}
        elif isinstance(statement, ast.Assign | ast.AnnAssign):
            found[ast.unparse(getattr(statement, "target", None) or statement.targets[0])] = statement
    return found


class Stub(ast.NodeTransformer):
    """The stub of one face. As a transformer, it rewrites annotations, and notes the names that they need."""

    def __init__(self, face):
        self.face = import_module(f"trio_extreme.{face}")
        self.is_blocking = face == "blocking"
        exported = [*KINDS, *(WRITTEN_BY_USERS if self.is_blocking else [])]
        bases = [base for each in exported for base in reversed(each.__mro__) if "trio_extreme" in base.__module__]
        self.classes = {each: ("" if each in exported else "_") + each.__name__ for each in bases}
        self.imports = {("typing", "Protocol"), ("typing", "Self")}
        self.assignments = {}
        self.module = self.face

    def text(self):
        definitions = [TASK_STATUS, *map(self.class_text, self.classes)]
        self.module = self.face
        for name in self.face.__all__:
            value = getattr(self.face, name)
            if name.startswith(("open_", "run_")):
                definitions.append(self.function_text(definition_of(value), is_derived=False))
            elif name not in self.classes.values():
                self.imports.add((value.__module__, f"{name} as {name}"))
        by_module = {}
        for module, name in sorted(self.imports):
            by_module.setdefault(module, []).append(name)
        imports = [f"from {module} import {', '.join(names)}" for module, names in by_module.items()]
        top = [HEAD, OVERLAP, f'"""{self.face.__doc__}"""', "\n".join(imports), f"__all__ = {self.face.__all__}"]
        return "\n\n".join([*top, "\n".join(self.assignments.values()), *definitions]) + "\n"

    def class_text(self, original):
        self.module = sys.modules[original.__module__]
        node, kinds = definition_of(original), KINDS.get(original, ())
        is_users = original in WRITTEN_BY_USERS
        bases = [ast.unparse(self.visit(base)) for base in node.bases if is_users or ast.unparse(base) != "ABC"]
        special = {*SPECIAL, "__call__", *(["__init__"] if is_users or OnConnection in kinds else [])}
        functions = [each for each in node.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
        public = with_overloads_only([each for each in functions if each.name in special or each.name[0] != "_"])
        members = [self.function_text(each, is_users=is_users) for each in public if each.name not in INTERNAL]
        if Root in kinds:
            members += map(self.function_text, definition_of(_OfRoots).body[1:])
            close = definition_of(getattr(self.face, original.__name__).close)
            members.append(self.function_text(close, is_derived=False))
        head = f"class {self.classes[original]}({', '.join(bases)}):".replace("()", "")
        return head + "\n" + indent("\n\n".join([self.docstring(ast.get_docstring(node)), *members]), "    ")

    def function_text(self, node, *, is_derived=True, is_users=False):
        doc, decorators = ast.get_docstring(node), [ast.unparse(each) for each in node.decorator_list]
        if "asynccontextmanager" in decorators:
            node.returns.value.id = "AbstractAsyncContextManager"
        for argument in [*node.args.args, node.args.vararg, *node.args.kwonlyargs]:
            if argument is not None and argument.annotation is not None:
                argument.annotation = self.parameter_type(argument)
        node.args.defaults = [*map(self.default, node.args.defaults)]
        node.args.kw_defaults = [*map(self.default, node.args.kw_defaults)]
        kept = [
            each for each in decorators if each in ("property", "overload") or (is_users and each == "abstractmethod")
        ]
        self.imports |= {("typing", each) for each in kept if each == "overload"}
        self.imports |= {("abc", each) for each in kept if each == "abstractmethod"}
        keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) and not self.is_blocking else "def"
        name = SPECIAL.get(node.name, node.name) if self.is_blocking else node.name
        returns = ast.unparse(self.visit(node.returns))
        body = "..." if doc is None else self.docstring(doc, is_derived=is_derived)
        signature = f"{keyword} {name}({ast.unparse(node.args)}) -> {returns}:"
        return "\n".join([*(f"@{each}" for each in kept), signature, indent(body, "    ")])

    def docstring(self, text, *, is_derived=True):
        text = reword(text, is_blocking=self.is_blocking) if is_derived else text
        return '"""' + text.replace("\\", "\\\\") + ('\n"""' if "\n" in text else '"""')

    def parameter_type(self, argument):
        if argument.arg == "task_status":
            return ast.Name("_TaskStatus")
        if argument.arg == "checkpoints" and self.is_blocking:
            self.imports.add((Checkpoints.__module__, "Checkpoints as _OnTrio"))
            return ast.Name("Checkpoints | _OnTrio")
        return self.visit(argument.annotation)

    def default(self, node):
        if isinstance(node, ast.Name) and node.id in trio_extreme.__all__:
            return self.visit(node)
        return node if node is None or isinstance(node, ast.Constant) else ast.Constant(...)

    def visit_Constant(self, node):
        return ast.Name("Self") if node.value == "Self" else node

    def visit_BinOp(self, node):
        node = self.generic_visit(node)
        return node.left if ast.unparse(node.left) == ast.unparse(node.right) else node

    def visit_Subscript(self, node):
        if self.is_blocking and ast.unparse(node.value) == "Awaitable":
            return self.visit(node.slice)
        return self.generic_visit(node)

    def visit_Name(self, node):
        name = node.id
        if self.is_blocking and name == "AbstractAsyncContextManager":
            self.imports.add(("contextlib", "AbstractContextManager"))
            return ast.Name("AbstractContextManager")
        if hasattr(builtins, name) or (self.module is self.face and name in self.face.__all__):
            return node
        value = getattr(self.module, name)
        if inspect.isclass(value) and value in self.classes:
            return ast.Name(self.classes[value])
        if isinstance(value, TypeVar) or name == "Handler":
            return ast.Name(
                self.assign(name, sys.modules["trio_extreme.listeners.handlers"] if name == "Handler" else self.module)
            )
        if name == "Ts":
            return ast.Name(self.assign(name, self.module))
        self.imports.add((getattr(statements_of(self.module).get(name), "module", self.module.__name__), name))
        return node

    def assign(self, name, module):
        """Copy the assignment of a type variable or an alias, and return the private name of the copy."""
        outer, self.module = self.module, module
        value = self.visit(copy.deepcopy(statements_of(module)[name].value))
        self.module = outer
        bound = [ast.unparse(keyword.value) for keyword in getattr(value, "keywords", []) if keyword.arg == "bound"]
        # Modules use the same letter with different bounds.
        private = "_" + "_".join([name, *(each.partition("[")[0] for each in bound)])
        self.assignments[private] = f"{private} = {ast.unparse(value).replace(repr(name), repr(private))}"
        return private


if __name__ == "__main__":
    for each in FACES:
        path_of(each).write_text(Stub(each).text(), "utf-8")
