"""Early stopping: a run ends when its model no longer improves, and its result is the best one that was evaluated."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import isnan
from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from quorate.core.errors import QuorateError, QuorateWarning
from quorate.core.files import write_atomically
from quorate.core.settings import EarlyStoppingSettings

_KEPT = 4  # files of best models: those of the two complete checkpoints, and of incomplete ones


class TrainingEnded(Exception):
    """Ends the program: the model has not improved for long enough, as the message says."""


def require_measured(settings: EarlyStoppingSettings, measures: Collection[str]) -> str:
    """Return the name of the measure that ends a run.

    Args:
        measures: names of those of the task.

    Raises:
        QuorateError: if it is not among them.
    """
    name = "test_loss" if settings.metric == "loss" else str(settings.metric)
    if name not in measures:
        known = ", ".join(measures) or "nothing, as it has no test data"
        raise QuorateError(
            f"[early_stopping] needs `{name}`, but the task measures {known}",
            f'metric = "{min(measures)}"' if measures else "leave out [early_stopping]",
        )
    return name


@dataclass
class BestModel:
    """The best parameters (d,) that were evaluated.

    Args:
        settings: by which measure, and how long to wait for a better one.
    """

    settings: EarlyStoppingSettings
    parameters: Tensor | None = None
    step: int = 0
    value: float = float("nan")
    since: int = 0
    """Evaluations without an improvement."""
    _saved: int | None = field(default=None, init=False, repr=False)

    def save(self, folder: Path) -> dict[str, Any]:
        """Write the parameters beside a run's checkpoints, unless they are there; return what `load` needs."""
        assert self.parameters is not None
        if self._saved != self.step:
            folder.mkdir(parents=True, exist_ok=True)
            path, self._saved = _path_of(folder, self.step), self.step
            write_atomically(path, save({"parameters": self.parameters.detach().cpu().contiguous()}))
            for old in sorted(each for each in folder.glob("best-*.safetensors") if each <= path)[:-_KEPT]:
                old.unlink()
        return {"step": self.step, "value": self.value, "since": self.since}

    def load(self, folder: Path, saved: Mapping[str, Any]) -> None:
        """Continue from what `save` has returned; without its file, warn and begin again."""
        path = _path_of(folder, int(saved["step"]))
        try:
            self.parameters = load(path.read_bytes())["parameters"]
        except (OSError, SafetensorError, KeyError):
            lost = f"`{path}` is missing or damaged: the result is the best model that is evaluated from now on"
            warnings.warn(lost, QuorateWarning, stacklevel=2)
            return
        self.step, self.value, self.since = int(saved["step"]), float(saved["value"]), int(saved["since"])
        self._saved = self.step

    def evaluated(self, step: int, parameters: Tensor, measures: Mapping[str, float], *, last: bool = False) -> None:
        """Take note of an evaluation.

        Raises:
            QuorateError: if the measure is not among the task's.
            TrainingEnded: if it was one too many without an improvement, and not the last one.
        """
        rises, value = self.settings.rises, measures[require_measured(self.settings, measures)]
        if self.parameters is None or isnan(self.value) or (value > self.value if rises else value < self.value):
            self.parameters, self.step, self.value, self.since = parameters.clone(), step, value, 0
            return
        self.since += 1
        if not last and self.settings.patience and self.since >= self.settings.patience:
            raise TrainingEnded(
                f"`{self.settings.metric}` has not improved since step {self.step}, whose model is the result"
            )


def _path_of(folder: Path, step: int) -> Path:
    return folder / f"best-{step:08d}.safetensors"
