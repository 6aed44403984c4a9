"""An import hook that lets Quorate adapt a module of another library without importing it, which may be slow."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType


def call_after_import(name: str, function: Callable[[ModuleType], None]) -> None:
    """Call a function with another library's module now if that is imported, and otherwise after its import."""
    if name in sys.modules:
        function(sys.modules[name])
    elif PathFinder in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Waiter(name, function))


class _Waiter:
    """An import hook that passes one module to a function."""

    def __init__(self, name: str, function: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._function = function

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the usual spec of that module, whose loader calls the function at its end; None for all others."""
        if name != self._name:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # modules in a zip file share their loader
                self._function(module)

        vars(spec.loader)["exec_module"] = exec_module
        return spec
