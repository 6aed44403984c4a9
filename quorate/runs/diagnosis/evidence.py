"""What is known about a run without retraining: its metrics, its baselines, and the metric that suits its task."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from math import isfinite, nan
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.runs import run_folder
from quorate.runs.diagnosis.tested import Tested
from quorate.runs.recipe.recipe import Recipe
from quorate.statistics.results import read_study
from quorate.statistics.withheld import withholds_classes
from quorate.tasks import logits
from quorate.tasks.data.rows import UnequalShapes
from quorate.training.metrics.evaluation import compute_output
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

AT_CHANCE = 0.05  # largest difference in skill from a constant guess that counts as none
POOR = 0.75  # skill below which experiments may find a clearly better training
BASELINES = {"alone": "clients that train alone", "pooled": "training on pooled data"}
INITIAL = "the model before the training"
LABELS = {"accuracy": "accuracy", "auc": "AUC", "test_loss": "test loss"}
_FREQUENT = 0.75  # share of one class from which accuracy says little
_SAME_SCALE = 0.02  # largest difference between a model's accuracies on two test sets that count as alike
_SHOWN = 50  # largest number of workers, and of classes, whose samples are counted
_RANKED = 20_000  # test samples of an AUC


def is_comparable(comparison: Mapping[str, Any], accuracy: float | None) -> bool:
    """Return whether the clients' baselines can be compared with the run's accuracy on the common test data.

    Clients evaluate on their own samples, or weight the classes by their own class frequencies. So the federated model
    must have about the same accuracy under both methods.

    Args:
        comparison: The `comparison` of `run.json`.
        accuracy: The model's accuracy on the common test data.
    """
    mean: float | None = (comparison.get("federated") or {}).get("mean")
    return accuracy is not None and mean is not None and abs(mean - accuracy) <= _SAME_SCALE


@dataclass
class Evidence:
    """The facts about a run; each is computed when it is first needed.

    Skill rescales a metric so that a constant baseline is 0 and a perfect model 1. For the mean squared error it is R².

    Args:
        where: The run's folder.
        size: The number of ranks.
        parameters: The trained parameters; None if the loss was not finite.
        measures: The model's metrics on the test data.
        trace: The summary of all ranks; None if the run did not end.
        baselines: The metrics of baseline runs, by name.
    """

    where: Path
    recipe: Recipe
    size: int
    training: PreparedTask
    parameters: Any = None
    measures: Mapping[str, float] = field(default_factory=dict)
    trace: Mapping[str, Any] | None = None
    baselines: Mapping[str, Mapping[str, float]] = field(default_factory=dict)

    @cached_property
    def facts(self) -> Mapping[str, Any]:
        """The contents of `run.json`."""
        return run_folder.read(self.where)

    @property
    def diverged(self) -> bool:
        """Whether the loss was not finite, in the training or at its end."""
        return self.parameters is None or not isfinite(self.measures.get("test_loss", 0.0))

    @cached_property
    def tested(self) -> Tested | None:
        """A sample of the test data; None if this machine lacks the data or part of the model."""
        training = self.training
        if not isinstance(training, Training) or training.task.train.absent or training.measured_jointly:
            return None
        if not training.task.has_loss:
            return None
        try:
            return Tested.from_test_data(training) if len(training.task.test) else None
        except UnequalShapes:  # they are evaluated one by one
            return None

    @cached_property
    def measure(self) -> str:
        """The metric by which the run is judged: AUC if the classes are imbalanced, else accuracy, else the loss."""
        if self.tested is None:
            return "accuracy" if "accuracy" in self.measures else "test_loss"
        task, y = self.tested.training.task, self.tested.y
        if y.numel() == len(y) and bool((y == y.long()).all()):
            labels = task.test.y.reshape(-1).long()
            counts = labels.unique(return_counts=True)[1]
            if len(counts) > 1 and counts.max() >= _FREQUENT * len(labels):
                outputs = logits(self.tested.first().outputs(self.tested.training.initial()))
                if outputs.dim() <= 2 and labels.min() >= 0 and labels.max() < max(2, outputs.numel()):
                    return "auc"
        return "accuracy" if "accuracy" in task.metrics else "test_loss"

    @cached_property
    def value(self) -> float | None:
        """The run's value of the metric `measure`; None if it diverged or was not evaluated."""
        if self.diverged or self.measure != "auc" or self.tested is None:
            return None if self.diverged else self.measures.get(self.measure)
        if "auc" in self.measures or not isinstance(self.parameters, Tensor):
            return self.measures.get("auc")
        training = self.tested.training
        order = torch.randperm(len(training.task.test), generator=training.rand.fold("diagnosis", "auc").generator())
        return self.measure_outputs(*self.predict(training, self.parameters, order[:_RANKED]))

    def predict(self, training: Training, parameters: Tensor, samples: Tensor) -> tuple[Any, Tensor]:
        """Return the outputs of a model for some test samples (n,), and their targets."""
        x, y = training.task.test.take(samples, training.rand, ("diagnosis",))
        training.gradient.adopt(parameters[:])  # a new view, since the module may hold other parameters by now
        if self.measure == "auc":
            return training.outputs(parameters, x), y
        return compute_output(training.gradient.objective, x, y, training.device), y

    def measure_outputs(self, outputs: Any, y: Tensor) -> float:
        """Compute the metric `measure` from a model's outputs and the targets; NaN if it is undefined."""
        assert self.tested is not None
        if self.measure != "auc":
            return self.tested.training.measure_outputs(outputs, y)[0].get(self.measure, nan)
        from quorate.tasks.columns.measures import auc

        scores = outputs.reshape(len(y), -1)
        scores = torch.cat([torch.zeros_like(scores), scores], dim=1) if scores.shape[1] == 1 else scores
        return auc(scores, y.reshape(-1).cpu()) if bool(scores.isfinite().all()) else nan

    @cached_property
    def guess(self) -> float | None:
        """The metric of the constant baseline; None if a loss is negative, since the perfect value is then unknown."""
        if self.tested is None or self.measure == "auc":
            return None if self.tested is None else 0.5
        found = self.tested.guess.get(self.measure)
        return found if found is not None and min(found, self.measures.get(self.measure, 0.0)) >= 0 else None

    def skill(self, value: float | None) -> float:
        """Rescale a metric value so that the constant baseline is 0 and a perfect model 1; 0 if it is not finite."""
        if value is None or self.guess is None or not isfinite(value):
            return 0.0
        perfect = 0.0 if self.measure == "test_loss" else 1.0
        return 0.0 if self.guess == perfect else (value - self.guess) / (perfect - self.guess)

    @cached_property
    def values(self) -> dict[str, float]:
        """The value of `measure` for the run and for its baselines, by name."""
        values = {"this run": self.value, "a constant guess": self.guess}
        if self.tested is not None and self.tested.training.task.pretrained:
            values[INITIAL] = self.tested.measures(self.tested.training.initial()).get(self.measure)
        values |= {name: each.get(self.measure) for name, each in self.baselines.items()}
        clients = self.facts.get("comparison") or {}
        if clients.get("measure") == self.measure == "accuracy" and is_comparable(clients, self.value):
            values |= {name: clients[kind]["mean"] for kind, name in BASELINES.items() if clients.get(kind)}
        return {name: value for name, value in values.items() if value is not None and isfinite(value)}

    def count_classes(self) -> list[list[int]] | None:
        """Return each worker's number of samples by class; None without classes, or with many classes or workers."""
        training = self.training
        if not isinstance(training, Training) or training.task.train.absent or training.size > _SHOWN:
            return None
        if training.size == 1 < self.size and self.recipe.plan(self.size).federated:  # the server's own rows
            return None
        if withholds_classes(read_study(self.where)):
            return None
        train = training.task.train
        if not train.in_memory and next(iter(train.batches(1)))[1].dim() != 1:  # sequences may differ in length
            return None
        y = train.y
        if y.dim() != 1 or y.is_floating_point() or int(y.min()) < 0 or int(y.max()) >= _SHOWN:
            return None
        return [torch.bincount(y[shard].long(), minlength=int(y.max()) + 1).tolist() for shard in training.shards]
