"""Tasks whose models have their own serving API: a module named after the task says how to serve and place them.

It holds `running(asked)`, a context manager that yields the model as it is being served, and `placed(run, tiers)`. The
models of all other tasks answer POST /predict.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import Any

from quorate.runs import run_folder


def find_task_module(run: Path) -> Any:
    """Return the module with special serving code for a run's task; None if the task has none.

    Raises:
        QuorateError: if it is not a run folder.
    """
    task = run_folder.read(run)["task"]
    return import_module(f"{__name__}.{task}") if task in [each.name for each in iter_modules(__path__)] else None
