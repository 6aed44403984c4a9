"""Progress and notes in a Jupyter notebook, as HTML outputs that need no widgets."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from quorate.core import units
from quorate.runs.report.markup import NOTEBOOK, macros

_PAUSE = 0.25  # seconds between two updates; Jupyter drops the messages of a kernel that sends too many


def _display(text: str, html: str, **options: Any) -> Any:
    """Show an IPython output with a plain-text and an HTML form, and return its handle."""
    return sys.modules["IPython.display"].display({"text/plain": text, "text/html": html}, raw=True, **options)


def display_note(text: str) -> None:
    """Show a note below the cell."""
    _display(text, str(macros(NOTEBOOK).note(text)))


class ProgressDisplay:
    """A progress bar in one output of a notebook cell, which is replaced as the work proceeds.

    Args:
        steps: The number of all steps; None if it is not known.
        describe: Converts an evaluation to text.
    """

    def __init__(self, steps: int | None, label: str, describe: Callable[[Mapping[str, float]], str]) -> None:
        self._steps, self._label, self._describe = steps, label, describe
        self._step, self._drawn = 0, time.monotonic()
        self._measures: Mapping[str, float] = {}
        self._first: tuple[int, float] | None = None
        self._handle = _display(*self._render(""), display_id=True)

    def update(self, step: int, measures: Mapping[str, float]) -> None:
        """Store the completed steps and the last evaluation, and redraw at most four times a second."""
        now, self._step, self._measures = time.monotonic(), step, measures
        first, since = self._first = self._first or (step, now)
        if now >= self._drawn + _PAUSE:
            left = (now - since) / (step - first) * (self._steps - step) if self._steps and step > first else None
            self.draw("" if left is None else f"{units.seconds(left)} left")

    def draw(self, status: str) -> None:
        """Redraw the progress output with a status text."""
        self._drawn = time.monotonic()
        text, html = self._render(status)
        self._handle.update({"text/plain": text, "text/html": html}, raw=True)

    def _render(self, status: str) -> tuple[str, str]:
        """Return the current progress as plain text and as HTML."""
        done = f"{self._step:,}" if self._steps is None else f"{self._step:,}/{self._steps:,}"
        text = "  ".join(filter(None, [done, status, self._describe(self._measures)]))
        return f"{self._label}: {text}", str(macros(NOTEBOOK).progress(self._label, self._step, self._steps, text))


@contextmanager
def display_progress(steps: int | None, label: str, describe: Callable[[Mapping[str, float]], str]) -> Iterator[Any]:
    """Show a progress bar, which stays in its last state; yields the callback that moves it."""
    shown, status = ProgressDisplay(steps, label, describe), "stopped"
    try:
        yield shown.update
        status = "done"
    finally:
        shown.draw(status)
