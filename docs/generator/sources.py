"""Definitions in the package's source, found without importing it: so optional packages need not be installed."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from docstrings import Docstring, parse

ROOT = Path(__file__).resolve().parents[2]
Node = ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Definition:
    """A module, class or function.

    Args:
        module: in which it is defined.
        name: its own; "" for a module.
        node: its source.
    """

    module: str
    name: str
    node: Node

    @property
    def docstring(self) -> Docstring:
        """Its docstring in parts."""
        return parse(ast.get_docstring(self.node))

    @property
    def decorators(self) -> set[str]:
        """The names of its decorators."""
        found = getattr(self.node, "decorator_list", [])
        return {ast.unparse(each.func if isinstance(each, ast.Call) else each) for each in found}


def file_of(module: str) -> Path | None:
    """Return the file of a module; None if there is none."""
    path = ROOT.joinpath(*module.split("."))
    files = [path / "__init__.py", path.with_suffix(".py")]
    return next((each for each in files if each.is_file()), None)


@cache
def tree(module: str) -> ast.Module:
    """Return the source of a module."""
    path = file_of(module)
    return ast.parse("" if path is None else path.read_text(encoding="utf-8"))


def statements(module: str) -> Iterator[ast.stmt]:
    """Yield the statements of a module, also those for type checkers only."""
    for each in tree(module).body:
        yield from each.body if isinstance(each, ast.If) else [each]


def find(module: str, name: str) -> Definition | ast.expr | None:
    """Return what a name means in a module: a definition, or the value of an alias such as `Annotated[int, ...]`."""
    if name.startswith("quorate."):
        module, _, name = name.rpartition(".")
        if file_of(f"{module}.{name}") is not None:
            return Definition(f"{module}.{name}", "", tree(f"{module}.{name}"))
    for each in statements(module):
        if isinstance(each, Node) and each.name == name:
            return Definition(module, name, each)
        if isinstance(each, ast.ImportFrom) and str(each.module).startswith("quorate"):
            for one in each.names:
                if name == (one.asname or one.name):
                    return find(str(each.module), one.name)
        if isinstance(each, ast.Assign) and name in [ast.unparse(target) for target in each.targets]:
            return find(module, each.value.id) if isinstance(each.value, ast.Name) else each.value
    return None


def exported(package: str) -> list[str]:
    """Return the names that a package offers: those that it imports for type checkers."""
    found = list[str]()
    for block in tree(package).body:
        if isinstance(block, ast.If) and ast.unparse(block.test) == "TYPE_CHECKING":
            for each in block.body:
                if isinstance(each, ast.ImportFrom):
                    found += [str(one.asname) for one in each.names if one.asname]
    return found
