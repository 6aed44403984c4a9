"""Digests of the user's code on which a run's model depends.

The code is hashed and not copied, so that nothing in a run's folder is ever executed.
"""

from __future__ import annotations

import ast
import hashlib
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from quorate.core import registry
from quorate.core.doubts import Doubt, require_accepted
from quorate.core.errors import QuorateError
from quorate.core.library_files import is_library_file
from quorate.core.user_modules import find_user_file
from quorate.runs.recipe.recipe import Recipe

KEY = "code_sha256"
_STATEMENTS = "statements_sha256"
_MAIN_TESTS = ("__name__ == '__main__'", "'__main__' == __name__")


def describe_code(recipe: Recipe) -> dict[str, Any]:
    """Return the entries of `run.json` on the task's files and those beside them that they import; {} without any."""
    sources: dict[str, bytes] = {}
    for location in list_locations(recipe):
        with suppress(OSError, SyntaxError, ValueError, QuorateError):  # loading the task reports it
            _add_sources(location, recipe.folder, sources)
    if not sources:
        return {}
    return {
        KEY: {name: hashlib.sha256(source).hexdigest() for name, source in sources.items()},
        _STATEMENTS: {name: _digest_statements(source) for name, source in sources.items()},
    }


def require_same_code(run: Path, recipe: Recipe, facts: Mapping[str, Any]) -> None:
    """Raise `DataError` if a file of the user's code does something else than when a run began."""
    now = describe_code(recipe) if KEY in facts else {}
    keys = [key for key in (KEY, _STATEMENTS) if key in facts]  # the second can differ between versions of Python
    known = [name for name in now.get(KEY, ()) if name in facts[KEY]]
    changed = [f"`{name}`" for name in known if all(now[key][name] != facts[key].get(name) for key in keys)]
    if changed:
        text = f"the code in {', '.join(changed)} has changed since `{run}` began, so this may be another model"
        require_accepted(Doubt.CODE, text, "restore the earlier version if the change concerns the model")


@lru_cache(maxsize=256)
def _digest_statements(source: bytes) -> str:
    """Return a digest of what an import executes: without comments, layout, and the block for `__main__`."""
    try:
        module = ast.parse(source)
    except (SyntaxError, ValueError):
        return hashlib.sha256(source).hexdigest()
    executed = list[ast.stmt]()
    for node in module.body:
        if isinstance(node, ast.If) and ast.unparse(node.test) in _MAIN_TESTS:
            executed += node.orelse
        else:
            executed.append(node)
    return hashlib.sha256("\n".join(map(ast.unparse, executed)).encode()).hexdigest()


def list_locations(recipe: Recipe) -> list[str]:
    """Return the files and modules that a recipe's task names."""
    task = recipe.tables["task"]
    names = [each for each in (task["name"], task.get("model")) if isinstance(each, str) and ":" in each]
    locations = [each.rpartition(":")[0] for each in names]
    if recipe.task_properties.imports_script:
        locations.append(task["file"])
    return locations


def _add_sources(location: str, folder: Path, sources: dict[str, bytes]) -> None:
    if location.endswith(".py"):
        first = registry._find_user_file("task", location, Path(location), folder)
        root = first.parent
    else:
        file = find_user_file(sys.modules.get(location))
        if file is None:
            return
        first = Path(file)
        root = first.parents[location.count(".") + (first.name == "__init__.py")]
    waiting = [first]
    while waiting:
        path = waiting.pop()
        name = path.relative_to(root).as_posix()
        if name not in sources and not is_library_file(str(path)):
            source = path.read_bytes().replace(b"\r\n", b"\n")
            sources[name] = source
            waiting += _find_imported_files(source, path, root)


def _find_imported_files(source: bytes, path: Path, root: Path) -> Iterator[Path]:
    for level, name in _list_imports(source):
        place = path.parents[level - 1] if level else root
        for part in filter(None, name.split(".")):
            place = place / part
            yield from (each for each in (place.with_suffix(".py"), place / "__init__.py") if each.is_file())


@lru_cache(maxsize=256)
def _list_imports(source: bytes) -> list[tuple[int, str]]:
    """Return the number of leading dots and the name of everything that a file imports."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            found += [(0, each.name) for each in node.names]
        elif isinstance(node, ast.ImportFrom):
            found += [(node.level, f"{node.module or ''}.{each.name}") for each in node.names]
    return found
