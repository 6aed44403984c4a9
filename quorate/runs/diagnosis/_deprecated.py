"""Deprecated names, which Quorate itself does not use; see `core/old_names.txt`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import torch

from quorate.core.errors import QuorateError
from quorate.core.trees import Tree
from quorate.runs.diagnosis import Evidence, diagnose
from quorate.runs.diagnosis.suspects import find_scale
from quorate.runs.diagnosis.tested import Tested
from quorate.runs.open_run import is_divergence
from quorate.tasks import Data
from quorate.training.gradient import Batch, Gradient
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

__path__: list[str] = []  # so that the modules of the deprecated package `causes` are found
CAUSES, GAVE_UP = __name__, "The cause is unknown: the trial runs that could show it took too long."
GAIN, PLACE, MAGNITUDES = 0.15, 0, (1, 2, 3, 5)
MULTIPLICATIONS, SECONDS, STEPS, TRIALS = 2e10, 10.0, 300, 10


class Finding(NamedTuple):
    """The cause of a result."""

    cause: str
    why: str
    hint: str | None = None
    name: str = ""


def _make_cause_finder(*names: str) -> Callable[[Evidence], Finding | None]:
    """Return a function that diagnoses a run and returns a `Finding` if its cause is one of `names`."""

    def find(evidence: Evidence) -> Finding | None:
        """Diagnose the run, and return a `Finding` if the cause is one of `names`; otherwise None."""
        found = diagnose(evidence) if names else {}
        if found.get("cause") not in names:
            return None
        return Finding(found["sentence"].rpartition(": ")[2].rstrip("."), found["why"], found["hint"], found["cause"])

    return find


absent_clients, few_steps = _make_cause_finder("absent_clients"), _make_cause_finder("few_steps")
frozen_layers, learning_rate = _make_cause_finder("frozen_layers"), _make_cause_finder("learning_rate")
malicious_workers, unscaled_inputs = _make_cause_finder("malicious_workers"), _make_cause_finder("unscaled_inputs")
separate_workers, uneven_classes = _make_cause_finder("topology"), _make_cause_finder("skewed_partition")
lossy_exchange = _make_cause_finder("privacy_noise", "compression", "topology", "period")
better_alone = contradicting_labels = diverged_replicas = unbalanced_classes = unrelated_labels = _make_cause_finder()


class TooSlow(Exception):
    """An exception that is no longer raised."""


@dataclass
class Trials:
    """Short trial runs on one machine."""

    training: Training
    tested: Tested
    optimizer: Optimizer
    rate: float
    batch: int
    samples: float
    seconds: float = 0.0
    computed: int = 0
    steps = STEPS

    def pooled(self, steps: int) -> dict[str, float]:
        """Train on the pooled data for a number of steps, and return the test metrics."""
        return self.measures(steps=steps)

    def measures(self, factor: float = 1.0, *, scaled: bool = False, steps: int | None = None) -> dict[str, float]:
        """Train with the learning rate times `factor`, and return the test metrics; {} if the loss is not finite."""
        training, used, data, x = self.training, self.training.gradient, self.training.train, self.tested.x
        if scaled and (scale := find_scale(data.x)) is not None:
            data, x = Data((data.x - scale[0]) / scale[1], data.y), (x - scale[0]) / scale[1]
        gradient, rand = Gradient(used.objective, used.layout, data, used.settings), training.rand.fold("diagnosis")
        update, parameters = self.optimizer.update(training.layout), training.initial().clone()
        state: Tree = {}
        try:
            for step in range(steps or self.steps):
                indices = torch.randint(training.samples, (self.batch,), generator=rand.fold(step).generator())
                direction = gradient(parameters, Batch(indices, self.batch, ("trial", 0, step), rand))[1]
                parameters, state = update.at(step)(parameters, direction, state, factor * self.rate)
                self.computed += self.batch
        except QuorateError as error:
            if not is_divergence(error):
                raise
            return {}
        return Tested(training, x, self.tested.y).measures(parameters)
