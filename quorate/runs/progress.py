"""Shows progress on standard error: a bar in a terminal or notebook, otherwise one log line per minute."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from quorate.core import units
from quorate.core.metrics import _drop_class_metrics
from quorate.runs.console import TextConsole

err_console = TextConsole(stderr=True, force_jupyter=False)
Write = Callable[[str], None]
"""A function that writes one log line."""
_PAUSE = 60.0  # seconds between two lines


def in_notebook() -> bool:
    """Return whether this process is the kernel of a notebook."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def is_interactive() -> bool:
    """Return whether output goes to a notebook or terminal, where progress bars are drawn."""
    return in_notebook() or err_console.is_terminal


def write_line(text: str) -> None:
    """Write a log line to standard error, or below the cell in a notebook."""
    if in_notebook():
        from quorate.runs.notebook import display_note

        display_note(text)
    else:
        err_console.print(text, markup=False)


def _format_metrics(measures: Mapping[str, float]) -> str:
    measures = _drop_class_metrics(measures)
    return "  ".join(f"{name} {value:{',.0f' if value >= 1000 else '.4f'}}" for name, value in measures.items())


class ProgressLines:
    """Writes one progress line per minute; `update` has the signature of a progress bar's callback.

    Args:
        steps: the total number of steps; None if it is not known.
        write: function that receives each line.
        now: a clock that returns seconds.
    """

    def __init__(
        self,
        steps: int | None,
        label: str = "training",
        write: Write = write_line,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._steps, self._label, self._write, self._now = steps, label, write, now
        self._last = now()
        self._first: tuple[int, float] | None = None

    def update(self, step: int, measures: Mapping[str, float]) -> None:
        """Write a line with the progress and the last evaluation, if a minute has passed since the previous line."""
        moment = self._now()
        first, since = self._first = self._first or (step, moment)
        if moment < self._last + _PAUSE:
            return
        self._last = moment
        done = f"{step:,} steps" if self._steps is None else f"{step / max(1, self._steps):.0%}"
        if self._steps is not None and step > first:
            done += f", {units.seconds((moment - since) / (step - first) * (self._steps - step))} left"
        self._write("  ".join(filter(None, [f"{self._label}: {done}", _format_metrics(measures)])))


@contextmanager
def progress_bar(
    steps: int | None,
    show: bool | None = None,
    label: str = "training",
    write: Write = write_line,
) -> Iterator[Any]:
    """Draw a progress bar; yields the callback that moves it: (steps done, last evaluation).

    Args:
        show: whether to draw a bar instead of writing one line per minute; None: only in a terminal or notebook.
        write: function that receives these lines.
    """
    if not (is_interactive() if show is None else show):
        yield ProgressLines(steps, label, write).update
        return
    if in_notebook():
        from quorate.runs.notebook import display_progress

        with display_progress(steps, label, _format_metrics) as callback:
            yield callback
        return
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(),
        TextColumn("{task.fields[measures]}", markup=False),
    )
    with Progress(*columns, console=err_console, transient=True) as bar:
        task = bar.add_task(label, total=steps, measures="")

        def update(step: int, measures: dict[str, float]) -> None:
            bar.update(task, completed=step, measures=_format_metrics(measures))

        yield update
