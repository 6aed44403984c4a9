"""Let users load their pickles of earlier releases, which name classes by the paths that their modules had then.

`torch.save(model)` stores the path of each object's class, such as that of a loop's hook, or of a built-in task's
model. When such a module moves, its path belongs in `STORED_PATHS`. `tests/released/test_pickles.py` checks that.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

STORED_PATHS = {
    "quorate.loops.script.hooks": [
        "quorate.engines.own_loop.same_batches",  # stored
        "quorate.engines.own_loop._hooks",  # stored
        "quorate.loops.script._hooks",  # stored
    ],
    "quorate.loops.columns.prepared": [
        "quorate.loops._columns.prepared",  # stored
    ],
    "quorate.loops.columns.request": [
        "quorate.loops._columns.request",  # stored
    ],
    "quorate.loops.columns.terms": [
        "quorate.loops._columns.terms",  # stored
    ],
    "quorate.loops.privacy.guarantee": [
        "quorate.loops._privacy.guarantee",  # stored
    ],
    "quorate.tasks.formula.matrix": [
        "quorate.tasks._formula.matrix",  # stored
    ],
    "quorate.tasks.formula.terms": [
        "quorate.tasks._formula.terms",  # stored
    ],
    "quorate.tasks.embeddings.trained": [
        "quorate.tasks.embeddings._trained",  # stored
    ],
    "quorate.tasks.tabular.regression_models": [
        "quorate.tasks.tabular._regression_models",  # stored
    ],
}
"""For each module, the paths by which pickles name it."""

_RENAMED_CLASSES = {"_Hook": "Hook"}
_MODULES = {stored: module for module, paths in STORED_PATHS.items() for stored in paths}


class _Finder:
    """An import hook for the stored paths, and for the packages above them that no longer exist."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec of a stored path or of one of its packages; None for all other names."""
        if not any(f"{stored}.".startswith(f"{name}.") for stored in _MODULES):
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]  # `importlib.abc` is slow to import

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave it to Python to create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Give the module of a stored path the classes of today's module."""
        if module.__name__ not in _MODULES:
            return
        names = vars(import_module(_MODULES[module.__name__]))
        classes = {name: each for name, each in names.items() if isinstance(each, type)}
        renamed = {old: classes[new] for old, new in _RENAMED_CLASSES.items() if new in classes}
        vars(module).update(classes | renamed)


def install() -> None:
    """Add the import hook. It comes last, so Python asks it only for modules that don't exist."""
    sys.meta_path.append(_Finder())
