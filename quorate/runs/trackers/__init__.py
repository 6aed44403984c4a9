"""Experiment trackers, such as MLflow and Weights & Biases, which receive the settings and metrics of runs.

A tracker is chosen by whoever starts a process, with `--track` or `track=`. Recipes and run folders can't choose one,
because they may come from somebody else.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

Status = Literal["finished", "failed", "killed"]

VARIABLE = "QUORATE_TRACK"
"""The environment variable that is equivalent to `--track`."""
LIBRARIES = {"mlflow": "MLflow", "wandb": "Weights & Biases"}
"""The built-in trackers, by the name of their package, which is also that of their file here."""


@dataclass(frozen=True)
class TrackedRun:
    """The description of a run that a tracker receives at its start.

    Args:
        name: The name of the run's folder.
        folder: The absolute path of that folder.
        parameters: The recipe's settings by dotted keys, such as `optimizer.lr`, and `engine`. Values that look like
            credentials are hidden.
        group: The name that the runs of one sweep or comparison share; None for a single run.
        previous_id: What `Tracker.start` returned when this run was tracked before; None the first time.
    """

    name: str
    folder: Path
    parameters: Mapping[str, Any]
    group: str | None = None
    previous_id: str | None = None


class Tracker(ABC):
    """Receives runs, one after another. Only `log` has to be implemented.

    `start`, `log` and `finish` are called in one background thread of one process, so they may be slow. A call that
    raises an exception causes one warning, and is repeated later.

    Example:
        >>> history = {}
        >>> class History(quorate.Tracker):
        ...     def log(self, metrics):
        ...         history.update(metrics)
        >>> run = quorate.simulate("first_run", workers=2, steps=10, track=History())
        >>> "train_loss" in history[10]
        True
    """

    def destination(self) -> str | None:
        """Return where metrics go, such as a URL, so that a resumed run does not send a step there twice.

        It is called before `start`, in the thread that starts the run. With None, nothing is remembered, and the
        tracker receives a resumed or stored run from its first step.
        """
        return None

    def start(self, run: TrackedRun) -> str | None:
        """Begin or continue a run, and return its ID. If that is not `run.previous_id`, all steps are sent again."""
        return None

    @abstractmethod
    def log(self, metrics: Mapping[int, Mapping[str, float]]) -> None:
        """Record finite values by step and name, such as `{10: {"train_loss": 0.7}, 20: {"train_loss": 0.5}}`."""

    def finish(self, status: Status) -> None:  # noqa: B027 - it is optional
        """End the run as "finished", "failed", or "killed" by a signal or an operator."""
