"""Observers, which also record the steps of a run; an entry in `run.json` named after a file here enables one.

Each file defines `observing(recorder, where, ranks, size)`, a context manager that yields the recorder to which the
ranks commit; that recorder forwards all calls to the given one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules

from quorate.engines import Recorder
from quorate.runs import run_folder


@contextmanager
def attach_observers(recorder: Recorder, where: Path, ranks: Sequence[int], size: int) -> Iterator[Recorder]:
    """Yield a run's recorder, wrapped in the observers that its `run.json` names.

    Args:
        where: the run's folder.
        ranks: the ranks that commit in this process: all of them, or the rank of one real worker.
    """
    facts = run_folder.read(where)
    with ExitStack() as observers:
        for name in [each.name for each in iter_modules(__path__) if each.name in facts]:
            observing = import_module(f"{__name__}.{name}").observing
            recorder = observers.enter_context(observing(recorder, where, ranks, size))
        yield recorder
