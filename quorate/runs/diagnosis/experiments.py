"""Experiments: the run is simulated again with one thing changed, and a cause is named only if they single it out.

An experiment trains a copy of the model, and writes no file. Its cost is counted in multiplications. A time limit
can only abandon all experiments, so a busy machine gives the same verdict or none.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from copy import deepcopy
from dataclasses import dataclass, replace
from math import inf, isfinite, nan, sqrt
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.core.global_generators import preserve_rng_state
from quorate.core.jsonl import read_lines
from quorate.federated.round_settings import DAY
from quorate.runs import run_folder
from quorate.runs.diagnosis.evidence import Evidence
from quorate.runs.diagnosis.suspects import Change, Suspect, list_suspects, set_value
from quorate.runs.engines.simulator import simulate_recipe
from quorate.runs.open_run import build_program, is_divergence
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.schema import DEFAULTS
from quorate.runs.recorder import IntervalRecorder
from quorate.training.layer_counts import count_by_layer
from quorate.training.training import Training

UNCHANGED = Change("no change")
_PER_LAYER = 3e6  # multiplications that take as long as Python's overhead for one layer in one batch
_PER_PROVEN_STEP = 2e9  # the same, for encrypting and checking a local step of encrypted proofs
_PER_ENCRYPTION, _PER_ENCRYPTED = 2e8, 5e4  # the same, for encrypting an update, and for each of its entries
_TESTED, _BLOCKS = 4000, 10  # test samples, and the blocks of them whose differences give a standard error
_ERRORS = 2.5  # standard errors of a clear difference
_LEAST_GAIN = 0.1  # in skill
# By `Suspect.is_general`: the share of the reachable skill that the run must have lost, and the share of the gain by
# which the change must beat every other one.
_LOST, _LEAD = {False: 0.25, True: 0.4}, {False: 0.03, True: 0.25}


class _OutOfTime(Exception):
    """The next experiment would pass the time limit."""


@dataclass(frozen=True)
class Outcome:
    """The result of an experiment.

    Args:
        value: The run's main metric on the test samples; NaN if the training diverged or failed.
        skills: The skill on each block of the test samples; 0 if the model is no better than a constant guess.
        problem: Why the training failed, unless it diverged.
    """

    change: Change
    value: float = nan
    skills: Sequence[float] = (0.0,) * _BLOCKS
    problem: str | None = None

    @property
    def skill(self) -> float:
        """The mean skill."""
        return fmean(self.skills)

    def beats(self, other: Outcome, margin: float) -> bool:
        """Return whether the skill exceeds that of `other` by more than both `margin` and the sampling noise."""
        differences = [mine - theirs for mine, theirs in zip(self.skills, other.skills, strict=False)]
        return fmean(differences) > max(margin, _ERRORS * stdev(differences) / sqrt(len(differences)))


class Experiments:
    """The experiments on a run whose data and whole model are on this machine."""

    def __init__(self, evidence: Evidence) -> None:
        """Prepare the recipe, task and suspected causes for simulating a run again with single changes."""
        assert evidence.tested is not None
        self._evidence, self._training = evidence, evidence.tested.training
        self._task, recipe = self._training.task, evidence.recipe
        if len(self._task.train) != self._training.samples:  # an attack has added its samples
            self._task = recipe.task(Path(evidence.facts["data"]) if evidence.facts["data"] else None)
        if recipe.cluster.seconds_per_sample == "measured":
            recipe = replace(recipe, cluster=recipe.cluster.model_copy(update={"seconds_per_sample": 1e-4}))
        if evidence.facts.get(run_folder.SPENT_BUDGET):
            rounds = read_lines(evidence.where / "metrics.jsonl")[-1]["step"]
            recipe = set_value(recipe, "program", "rounds", rounds).recipe or recipe
        self.recipe = recipe
        self._has_proofs = _secure_protocol_name(recipe) == "encrypted_proofs"
        self.suspects = [each for each in list_suspects(recipe, self._training) if each.changes]
        self.done: list[dict[str, Any]] = []
        """The `experiments` of the diagnosis."""
        self.samples = 0
        """The approximate number of per-sample gradients that the experiments have computed."""
        self._per_sample, self._per_batch = self._count_multiplications(evidence)
        self._blocks = self._divide_test_samples()
        self._max_seconds = inf
        self._spent_seconds = 0.0
        self._spent_multiplications = 0.0

    def _count_multiplications(self, evidence: Evidence) -> tuple[float, float]:
        """Estimate the multiplications of one sample's gradient, and the additional overhead per batch."""
        assert evidence.tested is not None
        with count_by_layer(self._training.gradient.objective) as counts:
            evidence.tested.first().outputs(self._training.initial())
        return 3 * sum(counts), _PER_LAYER * max(len(counts), 3) + 50 * self._training.layout.numel

    def _divide_test_samples(self) -> list[Tensor]:
        """Split the test sample indices into blocks, stratified by class if the metric is AUC."""
        test, blocks = self._task.test, _BLOCKS
        order = torch.randperm(len(test), generator=self._training.rand.fold("diagnosis", "blocks").generator())
        order = order[: min(_TESTED, _BLOCKS * self._training.evaluation_batch)]
        if self._evidence.measure == "auc":
            labels, places = test.y.reshape(-1)[order].sort(stable=True)
            order, blocks = order[places], min(blocks, int((labels != labels.mode().values).sum()))
        blocks = max(2, min(blocks, len(order)))
        return [order[first::blocks] for first in range(blocks)]

    def _count_gradients(self, recipe: Recipe) -> tuple[float, float]:
        """Estimate the numbers of batches and of samples for which a run of the recipe computes gradients."""
        program, shard = recipe.tables["program"], self._training.samples / self._training.size
        batch = min(program["batch"], shard) if isinstance(program.get("batch"), int) else shard
        batches = program.get("steps", 1) * self._training.size
        if "rounds" in program:
            cohort = min(program.get("cohort") or program.get("buffer") or 1, self._training.size)
            batches = program["rounds"] * cohort * program.get("epochs", 1) * shard / batch
        return batches, batches * batch

    def count_cost(self, change: Change = UNCHANGED) -> float:
        """Return the approximate number of multiplications of one experiment."""
        batches, samples = self._count_gradients(change.recipe or self.recipe)
        per_batch = self._per_batch + (_PER_PROVEN_STEP if self._has_proofs else 0)
        cost = batches * per_batch + (samples + sum(map(len, self._blocks)) / 3) * self._per_sample
        recipe = _without_encryption(change.recipe or self.recipe)
        if _secure_protocol_name(recipe) == "homomorphic":
            program = recipe.tables["program"]
            updates = program.get("rounds", 1) * (program.get("cohort") or program.get("buffer") or 1)
            cost += updates * (_PER_ENCRYPTION + _PER_ENCRYPTED * self._training.layout.numel)
        return cost

    def count_total_cost(self) -> float:
        """Estimate the multiplications of all experiments, counting two sizes of each change and the second seed."""
        return 4 * self.count_cost() + sum(self.count_cost(each) for one in self.suspects for each in one.changes[:2])

    def find_causes(self) -> tuple[list[tuple[Suspect, Outcome]], Outcome]:
        """Try the changes of all suspected causes, and return those that improve the model.

        Returns:
            The suspects whose changes help, best first, and the outcome without a change. There is exactly one suspect
            only if it beats the unchanged training and all others, with the run's seed and with a second one.
        """
        unchanged = self.run(UNCHANGED)
        tried = list[tuple[Suspect, Outcome]]()
        for each in self.suspects:
            # A smaller learning rate is not tried after a larger one has helped.
            if not any(
                one.name == each.name == "learning_rate" and self._helps(one, its, unchanged) for one, its in tried
            ):
                tried.append((each, self._try_sizes(each, unchanged)))
        tried.sort(key=lambda each: -each[1].skill)
        helping = [each for each in tried if self._helps(*each, unchanged)]
        if not helping:
            return [], unchanged
        suspect, best = helping[0]
        others = [each for each in tried if each[0].name != suspect.name]
        if rivals := [each for each in others if not _clearly_outperforms(suspect, best, *each, unchanged)]:
            return sorted([helping[0], *rivals], key=lambda each: -each[1].skill), unchanged
        if suspect.is_general and any(outcome.problem and not other.is_general for other, outcome in others):
            return [], unchanged  # a suspect that could not be tried may be the cause
        again, unchanged_again = self.run(best.change, 1), self.run(UNCHANGED, 1)
        if not again.beats(unchanged_again, (best.skill - unchanged.skill) / 3):
            return [], unchanged
        for other, outcome in others[:1]:
            is_close = outcome.beats(unchanged, _LEAST_GAIN)
            if is_close and not _clearly_outperforms(
                suspect, again, other, self.run(outcome.change, 1), unchanged_again
            ):
                return [helping[0], (other, outcome)], unchanged
        return helping[:1], unchanged

    def _helps(self, suspect: Suspect, outcome: Outcome, unchanged: Outcome) -> bool:
        """Return whether an outcome clearly beats both the unchanged experiment and the run's own result."""
        margin = max(_LEAST_GAIN, _LOST[suspect.is_general] * outcome.skill)
        own = self._evidence.skill(self._evidence.value)  # early stopping may have kept a better model
        return outcome.beats(unchanged, margin) and outcome.skill > own + margin

    def _try_sizes(self, suspect: Suspect, unchanged: Outcome) -> Outcome:
        """Try a suspect's changes in increasing size until one harms or suffices, and return the best outcome."""
        outcomes, before = list[Outcome](), unchanged
        for change in suspect.changes:
            outcomes.append(last := self.run(change))
            has_failed = not isfinite(last.value) and isfinite(before.value)
            is_worse = last.skill < before.skill - 0.05 and (before is not unchanged or before.skill > 0.3)
            if has_failed or is_worse or last.skill > 0.95:
                break
            before = last
        return max(outcomes, key=lambda each: each.skill)

    def run(self, change: Change, seed: int = 0) -> Outcome:
        """Simulate the run with one change, record the experiment, and return its outcome.

        Args:
            seed: 0 for the seed of the run, 1 for a second one.
        """
        multiplications = self._spent_multiplications + self.count_cost(change)
        if self.done and self._spent_seconds * multiplications / self._spent_multiplications > self._max_seconds:
            raise _OutOfTime
        began = time.monotonic()
        recipe, evidence = replace(change.recipe or self.recipe, seed=self.recipe.seed ^ seed), self._evidence
        try:
            training, parameters = self.train(recipe, evidence.size, change)
            predictions = (evidence.predict(training, parameters, block) for block in self._blocks)
            values = [evidence.measure_outputs(change.outputs(outputs), y) for outputs, y in predictions]
            skills = [evidence.skill(each) for each in values]
            outcome = Outcome(change, fmean(values), skills) if fmean(skills) > 0 else Outcome(change, fmean(values))
        except QuorateError as error:
            outcome = Outcome(change, problem=None if is_divergence(error) else error.problem)
        self._spent_seconds += time.monotonic() - began
        self._spent_multiplications = multiplications
        value = outcome.value if isfinite(outcome.value) else None
        self.done.append({"change": change.text, "seed": recipe.seed, "value": value, "problem": outcome.problem})
        return outcome

    def train_pooled(self) -> tuple[int, Mapping[str, float]]:
        """Train on one machine with all data for as many steps as one worker made; return the steps and metrics."""
        batches, samples = self._count_gradients(self.recipe)
        program = self.recipe.tables["program"]
        steps = max(1, round(batches / min(program.get("cohort", self._training.size), self._training.size)))
        tables = {key: self.recipe.tables[key] for key in ("task", "optimizer") if key in self.recipe.tables}
        tables |= {} if "rounds" in program else {"learning_rate": self.recipe.tables.get("learning_rate")}
        tables = {**DEFAULTS, **{key: each for key, each in tables.items() if each}}
        tables["program"] = {"name": "synchronous_sgd", "steps": steps, "batch": round(samples / batches)}
        try:
            training, parameters = self.train(Recipe("pooled", self.recipe.folder, self.recipe.seed, 1, tables), 1)
        except QuorateError as error:
            if not is_divergence(error):
                raise
            return steps, {}
        return steps, training.measure(parameters)[0]

    def train(self, recipe: Recipe, size: int, change: Change = UNCHANGED) -> tuple[Training, Tensor]:
        """Simulate a recipe on a new model, and return the prepared task and the trained parameters (d,)."""

        def build() -> nn.Module:
            """Build a copy of the initial model, and apply the experiment's change to the copy."""
            self._training.gradient.adopt(self._training.initial()[:])  # the task may return the run's own layers
            model = deepcopy(self._task.model())
            change.model(model)
            return model

        self.samples += round(self._count_gradients(recipe)[1])
        with warnings.catch_warnings(action="ignore"), preserve_rng_state("cpu"):
            task, plan = replace(change.task(self._task), model=build), recipe.plan(size)
            training = recipe.poisoned(Training(task, recipe.partition, plan.trainers, recipe.rand), size)
            if plan.federated:
                return training, _simulate_federation(recipe, size, training)
            return training, simulate_recipe(recipe, size, training, recorder=IntervalRecorder(recipe.record))[0]


def _secure_protocol_name(recipe: Recipe) -> object:
    """Return the recipe's `secure_aggregation` setting, or its `name` if it is a table."""
    given = recipe.privacy.secure_aggregation
    return given.get("name") if isinstance(given, Mapping) else given


def _without_encryption(recipe: Recipe) -> Recipe:
    """Return a recipe with masks in place of homomorphic encryption, if that gives the same model.

    It does unless failures, or the time that messages take, decide which updates are in a sum.
    """
    program = recipe.tables["program"]
    if _secure_protocol_name(recipe) != "homomorphic" or not recipe.plan(recipe.workers).synchronous_rounds:
        return recipe
    if program.get("over_selection") or program.get("deadline", DAY) < DAY:
        return recipe
    if recipe.cluster.event or recipe.availability is not None:
        return recipe
    return replace(recipe, privacy=recipe.privacy.model_copy(update={"secure_aggregation": True}))


def _simulate_federation(recipe: Recipe, size: int, training: Training) -> Tensor:
    """Simulate a federation, whose noise is charged to a temporary ledger, and return its parameters (d,)."""
    from quorate.engines.local_training.trainer import CohortTrainer
    from quorate.federated.client import make_client
    from quorate.runs.federation.simulation import build_federation_simulator, build_simulated_exchange
    from quorate.runs.privacy_ledger import with_trial_budget

    recipe = _without_encryption(recipe)
    recipe = replace(recipe, privacy=recipe.privacy.model_copy(update={"ledger": None, "max_epsilon": None}))
    with ExitStack() as stack:
        exchange = build_simulated_exchange(recipe, size, training)
        if recipe.privacy.noise_multiplier or recipe.privacy.example_noise_multiplier:
            exchange = stack.enter_context(with_trial_budget(exchange, recipe))[0]
        trainer = stack.enter_context(closing(CohortTrainer(training.gradient, recipe.is_exact(size))))
        clients = make_client(recipe.program, training, exchange, size)
        simulator = build_federation_simulator(recipe, clients, recorder=IntervalRecorder(recipe.record), train=trainer)
        parameters: Tensor = simulator.run(build_program(recipe, size, training, exchange))
        return parameters


def _clearly_outperforms(suspect: Suspect, best: Outcome, other: Suspect, rival: Outcome, unchanged: Outcome) -> bool:
    """Return whether a suspect's best change recovers clearly more skill than another suspect's change."""
    share = 0.6 if suspect.is_general and not other.is_general else _LEAD[suspect.is_general]
    return not rival.beats(unchanged, _LEAST_GAIN / 2) or best.beats(rival, share * (best.skill - unchanged.skill))
