"""Finds the functions of a script that can read a loop's count without getting it as an argument.

That is so if the loop keeps its count in a global variable, or in an attribute, as a trainer does for its callbacks.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator, Mapping
from functools import lru_cache
from types import ModuleType
from typing import Any, NamedTuple

from quorate.core.library_files import is_library_file
from quorate.loops.source.statements import LoopCode, has_own_variable, read_module


class CountReader(NamedTuple):
    """A function, and the expression by which it reads the count."""

    file: str
    namespace: Mapping[str, Any]
    function: ast.FunctionDef
    expression: ast.Name | ast.Attribute


def _list_script_modules() -> dict[str, Mapping[str, Any]]:
    """Return the global variables of the script's own modules, by file."""
    spaces = [vars(each) for each in list(sys.modules.values()) if type(each) is ModuleType]
    by_file = {each["__file__"]: each for each in spaces if isinstance(each.get("__file__"), str)}
    return {file: each for file, each in by_file.items() if file.endswith(".py") and not is_library_file(file)}


@lru_cache(maxsize=256)
def _find_reads(module: ast.Module, name: str, is_attribute: bool) -> list[tuple[ast.FunctionDef, Any]]:
    found = {}
    for function in ast.walk(module):
        if isinstance(function, ast.FunctionDef) and (is_attribute or not has_own_variable(function, name)):
            for node in ast.walk(function):
                if getattr(node, "attr" if is_attribute else "id", None) == name:
                    found[function, ast.unparse(node)] = node
    return [(function, node) for (function, _), node in found.items()]


def list_count_readers(code: LoopCode, namespace: Mapping[str, Any], count: ast.expr) -> Iterator[CountReader]:
    """Yield the other functions that name a loop's count.

    Args:
        namespace: The global variables of the loop's module.
    """
    modules = {code.file: (code.module, namespace)}
    if isinstance(count, ast.Attribute):
        others = {file: each for file, each in _list_script_modules().items() if file != code.file}
        modules |= {file: (read_module(file, count.attr), each) for file, each in others.items()}
    elif not isinstance(count, ast.Name) or code.scope is not code.module:
        return
    name = count.attr if isinstance(count, ast.Attribute) else count.id
    for file, (module, its_namespace) in modules.items():
        for function, node in _find_reads(module, name, isinstance(count, ast.Attribute)):
            if function is not code.scope:
                yield CountReader(file, its_namespace, function, node)
