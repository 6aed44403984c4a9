"""What is known of a run when its cause is looked for: its measures, baselines, data and traffic, and short trials."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from math import inf, isfinite
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.jsonl import read_lines
from quorate.runs import run_folder
from quorate.runs.diagnosis.tested import Tested
from quorate.runs.diagnosis.trials import Trials
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.data.rows import UnequalShapes
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

AT_CHANCE = 0.05  # skill up to which a model is no better than a constant guess
POOR = 0.75  # skill from which nothing is tried
GAIN = 0.15  # of skill, from which a trial explains a result
BASELINES = {"alone": "clients that train alone", "pooled": "training on pooled data"}
INITIAL = "the model before the training"
_TRIED = 10  # steps of a trial, at least
_SHOWN = 50  # workers whose classes are noted
_BATCHES = (16, 64)  # samples per step of a trial


class Finding(NamedTuple):
    """The cause of a result.

    Args:
        cause: half a sentence, which follows a colon.
        why: what was measured that shows it: whole sentences.
        hint: what to change in the recipe.
        name: of the cause.
    """

    cause: str
    why: str
    hint: str | None = None
    name: str = ""


class Evidence:
    """The facts about a run; what needs computation is computed when it is first asked for.

    Skill is the share of the way from a constant guess, 0, to a perfect model, 1.

    Args:
        where: the run's folder.
        size: number of ranks.
        parameters: the trained ones; None if the loss was not finite.
        measures: of the model, on the test data.
        trace: the summary of all ranks; None if the run did not end.
        baselines: measures that other trainings have reached, by name.
    """

    def __init__(
        self,
        where: Path,
        recipe: Recipe,
        size: int,
        training: PreparedTask,
        parameters: Any = None,
        measures: Mapping[str, float] = MappingProxyType({}),
        trace: Mapping[str, Any] | None = None,
        baselines: Mapping[str, Mapping[str, float]] = MappingProxyType({}),
    ) -> None:
        self.baselines, self._reached = dict(baselines), dict[str, float]()
        self.where, self.recipe, self.size = where, recipe, size
        self.parameters, self.measures, self.trace = parameters, measures, trace
        self.training = training if isinstance(training, Training) else None
        self.measure = "accuracy" if "accuracy" in measures or self._measures_accuracy else "test_loss"
        self.value = measures.get(self.measure)
        self.gave_up = False
        """Whether trials took too long."""

    @property
    def _measures_accuracy(self) -> bool:
        return self.training is not None and "accuracy" in self.training.task.metrics

    @property
    def diverged(self) -> bool:
        """Whether the loss was not finite, in the training or at its end."""
        return self.parameters is None or not isfinite(self.measures.get("test_loss", 0.0))

    @cached_property
    def tested(self) -> Tested | None:
        """Some test samples; None if this machine has none, or not the whole model."""
        training = self.training
        if training is None or training.task.train.absent or training.measured_jointly or not len(training.task.test):
            return None
        try:
            return Tested.drawn(training)
        except UnequalShapes:  # they are evaluated one by one
            return None

    @cached_property
    def guess(self) -> float | None:
        """The measure of a constant guess; None if a loss is negative, since that of a perfect model is not known."""
        found = None if self.tested is None else self.tested.guess.get(self.measure)
        return None if found is None or min(found, self.measures.get(self.measure, 0.0)) < 0 else found

    @cached_property
    def initial(self) -> float | None:
        """The measure of a pretrained model before the training; None of a new one."""
        if self.tested is None or self.training is None or not self.training.task.pretrained:
            return None
        return self.tested.measures(self.training.initial()).get(self.measure)

    def skill(self, measures: Mapping[str, float]) -> float:
        """Return how much better measures are than those of a constant guess; 0 if the loss was not finite."""
        value, guess = measures.get(self.measure), self.guess
        if value is None or guess is None or value != value:
            return 0.0
        if self.measure == "accuracy":
            return (value - guess) / (1 - guess) if guess < 1 else 0.0
        return 1 - value / guess if guess > 0 else 0.0

    @cached_property
    def own_skill(self) -> float:
        """That of the run's model."""
        return 0.0 if self.diverged else self.skill(self.measures)

    @property
    def poor(self) -> bool:
        """Whether something may be wrong, so that trials are worth their cost."""
        return self.guess is not None and (self.own_skill < POOR or self._best_baseline >= self.own_skill + GAIN)

    @cached_property
    def _best_baseline(self) -> float:
        """The skill of the best baseline that was trained; a federation has one on its clients' own test data."""
        found = [self.skill(each) for each in self.baselines.values()]
        gap = self.of_clients.get("pooled", {}).get("gap")
        if gap is not None and self.guess is not None and self.guess < 1:
            found.append(self.own_skill + gap / (1 - self.guess))
        return max(found, default=-inf)

    @cached_property
    def of_clients(self) -> Mapping[str, Mapping[str, Any]]:
        """What a federation's clients reach with its model, "alone" and with "pooled" data; {} if that is not known.

        See `quorate.federated.comparison.summary`.
        """
        found = run_folder.read(self.where).get("comparison") or {}
        if found.get("measure") != self.measure or self.measure != "accuracy":
            return {}
        return {name: found[name] for name in ("federated", "alone", "pooled") if found.get(name)}

    def train_pooled(self) -> None:
        """Train the model on one machine with all data, for as many steps as the run."""
        if (trials := self._any_trials) is not None:
            self.baselines[f"one machine with all data, {self.steps} steps"] = trials.pooled(self.steps)

    @cached_property
    def trials(self) -> Trials | None:
        """Short trainings on one machine; None if none are possible, or they would take too long."""
        if not self.recipe.diagnosis.trials:
            return None
        trials = self._any_trials
        return trials if trials is not None and trials.steps >= _TRIED else None

    @property
    def affordable(self) -> float:
        """The number of gradients of single samples that the diagnosis may compute; 0 if it can compute none."""
        allowed = self.recipe.diagnosis.trials and self._any_trials is not None
        return self._any_trials.affordable if allowed and self._any_trials is not None else 0.0

    @cached_property
    def _any_trials(self) -> Trials | None:
        """Trials, however long they may be."""
        settings = self.settings
        if self.training is None or self.tested is None or "optimizer" not in settings:
            return None
        batch = settings.get("batch", 32)
        batch = _BATCHES[1] if batch == "full" else min(max(batch, _BATCHES[0]), _BATCHES[1])
        schedule = settings.get("learning_rate")
        middle = (settings.get("steps") or settings.get("rounds") or 0) // 2
        rate = 1.0 if schedule is None else schedule(middle, self.size)
        affordable = self.recipe.diagnosis.trials * sum(self.samples)
        lines = read_lines(self.where / "metrics.jsonl")
        seconds = self.recipe.diagnosis.trials * (lines[-1].get("wall_seconds") or 0.0) if lines else 0.0
        return Trials(self.training, self.tested, settings["optimizer"], rate, batch, affordable, seconds)

    def end_trials(self) -> None:
        """Have all further causes do without trials."""
        vars(self)["trials"], self.gave_up = None, True

    @property
    def settings(self) -> Mapping[str, Any]:
        """The program's settings."""
        program = self.recipe.program
        return program.keywords if isinstance(program, partial) else {}

    def helps(self, factor: float = 1.0, **changes: Any) -> bool:
        """Return whether the model learns clearly better on one machine with all data; see `Trials.measures`."""
        if not self.poor or self.trials is None:
            return False
        return self.skill(self.trials.measures(factor, **changes)) >= max(self.own_skill, 0.0) + GAIN

    @property
    def pooled_helps(self) -> bool:
        """Whether the same model learns better with the same settings, and no more steps, on one machine."""
        if self._best_baseline > -inf:
            return self._best_baseline >= max(self.own_skill, 0.0) + GAIN
        return self.steps >= _TRIED and self.helps(steps=self.steps)  # a difference after fewer ones is chance

    def reached(self, factor: float = 1.0, **changes: Any) -> str:
        """Return what a trial has reached, in words, and take note of it for `values`."""
        assert self.trials is not None
        value = self.trials.measures(factor, **changes).get(self.measure)
        if value is not None and "steps" not in changes:
            changed = (
                "scaled inputs" if changes else "the same settings" if factor == 1 else f"{factor:g} times the rate"
            )
            self._reached[f"one machine, {changed}, {self.trials.steps} steps"] = value
        steps = min(changes.get("steps") or self.trials.steps, self.trials.steps)
        if value is None:
            return f"an infinite loss in {steps} steps"
        return f"{self.measure.replace('test_', 'a test ')} {value:.2f} after {steps} steps"

    @property
    def samples(self) -> Sequence[float]:
        """The number of gradients of single samples that each rank has computed."""
        return [each["samples"] or 0.0 for each in self.trace["workers"]] if self.trace is not None else []

    @cached_property
    def steps(self) -> int:
        """About how many steps the model has made, of all workers together."""
        if self.trace is None:
            return self.recipe.steps or 1
        batch, together = self.settings.get("batch", 32), self.settings.get("cohort", self.size)
        if batch == "full":
            return int(self.settings.get("steps") or self.settings.get("rounds") or 1)
        return max(1, int(sum(self.samples) / (batch * together)))

    @property
    def lr(self) -> float | None:
        """The learning rate of the recipe's optimizer."""
        given = self.recipe.tables.get("optimizer", {}).get("lr")
        return float(given) if isinstance(given, int | float) else None

    @cached_property
    def skill_in_training(self) -> float:
        """The skill of the run's model on some of its training samples."""
        if self.training is None or self.diverged or not isinstance(self.parameters, Tensor):
            return 0.0
        return self.skill(Tested.trained(self.training).measures(self.parameters))

    # The data

    @cached_property
    def classes(self) -> Tensor | None:
        """The classes (n,) of the training samples; None if they have none."""
        if self.training is None or self.training.task.train.absent:
            return None
        train = self.training.task.train
        if not train.in_memory and next(iter(train.batches(1)))[1].dim() != 1:  # sequences may differ in length
            return None
        y = train.y
        return None if y.dim() != 1 or y.is_floating_point() or int(y.min()) < 0 or int(y.max()) > 1000 else y.long()

    @cached_property
    def counts(self) -> Tensor | None:
        """The number of samples (workers, classes) that each worker has of each class."""
        if self.classes is None or self.training is None:
            return None
        most = int(self.classes.max()) + 1
        return torch.stack([torch.bincount(self.classes[shard], minlength=most) for shard in self.training.shards])

    @property
    def classes_of_workers(self) -> list[list[int]] | None:
        """Those numbers as lists, of few workers."""
        counts = self.counts
        return None if counts is None or len(counts) > _SHOWN or counts.shape[1] > _SHOWN else counts.tolist()

    # The result in words

    @property
    def computed(self) -> int:
        """The number of gradients of single samples that were computed for the diagnosis."""
        return 0 if "trials" not in vars(self) or self._any_trials is None else self._any_trials.computed

    @property
    def values(self) -> dict[str, float]:
        """The measure of the run and its baselines."""
        trained = {name: each.get(self.measure) for name, each in self.baselines.items()}
        values = {"this run": self.value, "a constant guess": self.guess, INITIAL: self.initial, **trained}
        values |= {BASELINES[name]: each["mean"] for name, each in self.of_clients.items() if name in BASELINES}
        if self.computed and not trained and not self.of_clients and self.trials is not None:
            steps = min(self.steps, self.trials.steps)
            values[f"one machine with all data, {steps} steps"] = self.trials.measures(steps=steps).get(self.measure)
        values |= self._reached
        return {name: value for name, value in values.items() if value is not None}

    def opening(self, found: Finding | None) -> str:
        """Return how good the model is, beside what, without a full stop."""
        name, guess = ("Accuracy" if self.measure == "accuracy" else "Test loss"), self.guess
        if self.diverged or self.value is None:
            return "The training diverged"
        if guess is None:
            return f"{name} {self.value:.4g}"
        if self.own_skill <= AT_CHANCE:
            also = self.computed and not self.pooled_helps
            place = ", also with all data on one machine" if also and found is not None else ""
            return (
                f"{name} is at chance{place}"
                if found
                else f"{name} {self.value:.4g} is that of a constant guess, and no cause was found"
            )
        kinds = BASELINES if found is None else ["pooled"]
        others = [f"{guess:.4g} of a constant guess"]
        others += [] if self.initial is None else [f"{self.initial:.4g} of {INITIAL}"]
        others += [
            f"{self.of_clients[kind]['mean']:.4g} of {BASELINES[kind]}" for kind in kinds if kind in self.of_clients
        ]
        told = f"{', '.join(others[:-1])} and {others[-1]}" if len(others) > 1 else others[0]
        return f"{name} {self.value:.4g}, beside {told}"
