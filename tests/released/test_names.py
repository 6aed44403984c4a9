"""Every public module path and name of a release still imports, and is the object of today.

Public are paths and names of which no part begins with an underscore.
"""

from __future__ import annotations

import ast
import sys
import warnings
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import pytest

import quorate
from quorate.core.errors import QuorateError
from quorate.core.moved import MODULES, NAMES, find_new_path

HERE = Path(__file__).parent


def listed(*files: Path) -> dict[str, set[str]]:
    """Return names by the path of their module."""
    found = dict[str, set[str]]()
    for module, *names in (line.split() for file in files for line in file.read_text().splitlines()):
        found.setdefault(module, set()).update(names)
    return found


RELEASED = listed(*HERE.glob("v*/names.txt"))
"""The names of all releases."""
OPTIONAL = {"cryptography", "flwr", "grpc", "torchft", "triton"}
"""Packages of extras; without them, modules that import them are compared with their source."""


def imported(name: str) -> ModuleType:
    """Import a module by its path in a release; the path warns once if it is another one today."""
    new = find_new_path(name) or name
    if new != name:
        sys.modules.pop(name, None)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", DeprecationWarning)
        module = import_module(name)
        import_module(name)
    about = [each for each in caught if f"`{name}` is `{new}` now" in str(each.message)]
    assert len(about) == (new != name), f"{name}: {len(about)} warnings about its new path"
    assert module is import_module(new), f"{name} is another module than {new}"
    return module


def value(module: ModuleType, name: str) -> Any:
    """Return what a name of a release stands for; it warns if the name is another one today."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", DeprecationWarning)
        found = getattr(module, name)
    renamed = name not in vars(module) and name in NAMES.get(module.__name__.removeprefix("quorate."), {})
    assert len(caught) == renamed, f"{module.__name__}.{name}: {len(caught)} warnings about its new name"
    home, path = getattr(found, "__module__", None), str(getattr(found, "__qualname__", ""))
    if isinstance(found, type | FunctionType) and str(home).startswith("quorate.") and path.isidentifier():
        assert getattr(import_module(home), path) is found, (
            f"{module.__name__}.{name} is another object than {home}.{path}"
        )
    return found


def source(name: str) -> Path:
    """Return the file of a module of today, which is not imported."""
    path = Path(quorate.__file__).parent.joinpath(*name.split(".")[1:])
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


def defined(name: str) -> set[str]:
    """Return the names that a module's source binds, and its old ones."""
    names = dict(NAMES.get(name.removeprefix("quorate."), {}))
    for where in names.values():
        module, _, new = f"quorate.{where}".rpartition(".")
        assert module == name or new in defined(module), f"{module} has no {new}"
    bound = set(names)
    for each in ast.walk(ast.parse(source(name).read_text())):
        if isinstance(each, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            bound.add(each.name)
        elif isinstance(each, ast.ImportFrom):
            bound |= {alias.asname or alias.name for alias in each.names}
        elif isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store):
            bound.add(each.id)
    return bound


def lost(name: str, new: str, names: set[str]) -> list[str]:
    """Return the names of a module that it has no more, neither as they were nor as old names of others."""
    found = []
    try:
        module = imported(name)
        for each in names:
            try:
                value(module, each)
            except AttributeError:
                found.append(each)
    except (ModuleNotFoundError, QuorateError) as error:
        cause = error.__cause__ or error
        if not isinstance(cause, ModuleNotFoundError) or str(cause.name).split(".")[0] not in OPTIONAL:
            raise
        return sorted(names - defined(new))
    return sorted(found)


def missing() -> Iterator[str]:
    """Yield what `quorate/core/old_names.txt` lacks."""
    for name, names in RELEASED.items():
        new = find_new_path(name) or name
        if not source(new).is_file():
            short = name.removeprefix("quorate.")
            there = "mend" if short in MODULES else "add"
            yield f"there is no `{new}` any more: {there} the line {short}=NEW.PATH"
            continue
        for each in lost(name, new, names):
            yield f"`{name}.{each}` is gone: add {each}=NEW_NAME to the line {new.removeprefix('quorate.')}"


@pytest.mark.integration
@pytest.mark.timeout(900)
def test_every_path_and_public_name_of_a_release_gives_todays_object():
    lines = list(missing())
    hint = "hint: if nothing of today accepts the same calls, write an adapter in a file `_deprecated.py`"
    assert not lines, "\n".join(["old names are lost; in quorate/core/old_names.txt:", *lines, hint])
