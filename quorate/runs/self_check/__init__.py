"""The self-check: before a run begins, its way of computing a step is compared with a plain PyTorch loop.

The plain loop is `loss(model(x), y).backward()` on a few samples. Where one of the run's code paths differs from it,
the run falls back to the plain path and says so, or is refused. If all is well, the check costs one plain pass and one
pass along each outermost path, on no more samples than a worker computes at once. It uses the run's own module, and
leaves it unchanged.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core import units
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.memory import is_large
from quorate.core.normalizer import unwrap_loss
from quorate.core.warning_kinds import DataLimit, Expense, SpeedLimit, WarningText
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.self_check.hidden_state import UntrainedOriginal
from quorate.runs.self_check.paths import Path, list_paths, step_once
from quorate.runs.self_check.samples import select_samples
from quorate.runs.self_check.steps import Difference, PlainStep
from quorate.runs.self_check.trial import ChangedParameter, Trial
from quorate.tasks import own_loss
from quorate.tasks.partitions.iid import iid
from quorate.training.gradient import describe_exception
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

AT_CLIENTS = (
    "the server runs no self-check: each client compares a local step with plain PyTorch on its own samples before it"
    " joins"
)
_SAMPLES = 8
_SEQUENCES = 2  # of tokens, if no path divides the batch: each holds many targets, and a pass over it is expensive
_LEAST, _ROUNDINGS = 1e-4, 5  # a relative difference above the first may be so many times what rounding errors cause
_COPIES = 8  # of a divided model's parameters, that the whole model and the simulation of its parts hold together
_INSTEAD = {
    "packing": "each text is computed by itself",
    "accumulation": "each batch is computed as a whole, which takes more memory",
    "vectorising": "workers are computed one by one",
}
_COUPLED = "the loss is not a mean over the samples, or its denominator is not known"
_DECLARE = "if it is a weighted mean, declare the denominator: `loss.normalizer = lambda y: ...`"
_OF_EXAMPLE = "define the loss of one example: `loss.of_example = lambda output, y: ...`"
ANYWAY = "to train like this anyway: `enabled = false` in [self_check]"


class SelfCheckError(RecipeError):
    """Raised if a run would compute something other than a plain loop does, and has no plain path to fall back to."""


@dataclass
class Findings:
    """What a self-check has found.

    Args:
        samples: The number of samples that the check used.
        equal: The paths that gave the plain result, with the relative difference of the gradient.
        notes: What was not compared, and why.
        plain_model: The reasons why the model has chosen its plain path by itself, if it has.
        warnings: Where the run deviates from the recipe, or from a plain loop.
    """

    samples: int = 0
    equal: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    plain_model: list[str] = field(default_factory=list)
    warnings: list[WarningText] = field(default_factory=list)

    def describe(self) -> list[str]:
        """Return sentences for `quorate check` and the report; a warning is a `Problem`."""
        equal = (
            f"loss and gradient of {self.samples} samples equal those of plain PyTorch; checked:"
            f" {', '.join(self.equal)}"
        )
        return [*self.warnings, *([equal] if self.equal else []), *self.plain_model, *self.notes]

    def log(self, log: Callable[[str], None]) -> None:
        """Log the warnings that a user has to know before the run; the report has the rest."""
        for line in (*self.warnings, *self.plain_model):
            log(line)

    def as_facts(self) -> dict[str, Any]:
        """Return the findings as the entry `self_check` of `run.json`."""
        return {"self_check": asdict(self) | {"lines": list(map(str, self.describe()))}}


class Checked(NamedTuple):
    """The result of a self-check.

    Args:
        recipe: The recipe, whose [self_check] names the plain paths that the run has to take.
        is_changed: Whether the task has to be loaded again for that.
    """

    recipe: Recipe
    findings: Findings
    is_changed: bool = False


def run_self_check(
    recipe: Recipe,
    size: int,
    training: PreparedTask,
    *,
    simulated: bool,
    among: Tensor | None = None,
    may_change: bool = True,
) -> Checked:
    """Compare the code paths of a run with a plain PyTorch loop, before the first step.

    Args:
        size: The number of ranks.
        training: The prepared task, at its initial parameters.
        simulated: Whether the run is a simulation, which may compute many workers at once.
        among: (n,), the positions of the samples that may be used; None for all.
        may_change: Whether the recipe may be changed. A client of a federation has to keep the server's.

    Raises:
        SelfCheckError: If a path differs, and there is no plain one to take; or if the loss depends on state that
            is not the model's.
    """
    findings = Findings()
    if reason := _find_obstacle(recipe, size, training):
        findings.notes.append(f"nothing was compared with plain PyTorch: {reason}")
        return Checked(recipe, findings)
    assert isinstance(training, Training)
    checked = recipe
    try:
        trial = _make_trial(recipe, size, training, among)
        findings.samples = len(trial.samples)
        if note := getattr(trial.model, "path_note", None):
            findings.plain_model.append(note)
        plain = trial.take_plain_step(is_first=True)
    except (ChangedParameter, UntrainedOriginal):
        raise
    except Exception as error:  # if the task is at fault, the first step raises it again, with its place
        findings.notes.append(f"nothing was compared with plain PyTorch: {_error_text(error)}")
        return Checked(recipe, findings)
    for found in trial.outside_state:
        if not recipe.rules.before_0_10:
            raise SelfCheckError(found.problem, f"{found.remedy}; {ANYWAY}")
        findings.warnings.append(DataLimit(f"{found.problem}; {found.remedy}"))
    comparison = _Comparison(trial, plain, findings, may_change)
    while (avoided := comparison.run(checked, size, simulated)) is not None:
        plain_paths = (*checked.self_check.plain, avoided)
        checked = replace(checked, self_check=checked.self_check.model_copy(update={"plain": plain_paths}))
        trial.take_plain_path(avoided)
    if trial.mode.has_batch_norm or trial.mode.has_dropout:
        findings.notes.append(
            "dropout and the statistics of batch normalisation were off for the comparison; in the run, each worker and"
            " each part of a batch has its own"
        )
    return Checked(checked, findings, checked is not recipe)


def _find_obstacle(recipe: Recipe, size: int, training: PreparedTask) -> str:
    """Return why a run can't be checked; "" if it can."""
    if not recipe.self_check.enabled:
        return "[self_check] is turned off"
    if not isinstance(training, Training):
        return "the task has no PyTorch module"
    if not recipe.plan(size).trains:
        return "the program takes no training steps"
    if training.own_code is not None:
        return "the task's own code trains the model"
    if training.task.train.absent:
        return "this machine has no training data"
    if recipe.plan(size).by_columns:
        return "each party has only some columns and layers"
    return ""


def _make_trial(recipe: Recipe, size: int, training: Training, among: Tensor | None) -> Trial:
    """Create the `Trial` on a few samples: at most as many as the run computes at once, but two if it splits batches.

    Raises:
        QuorateError: If a divided model is too large to be built as a whole.
    """
    plan, settings = recipe.plan(size), recipe.program.keywords
    among = torch.arange(training.samples) if among is None else among
    batch, parts = settings.get("batch"), training.task.training.accumulate
    at_once = max(1, (batch if isinstance(batch, int) else len(among)) // parts)
    count, setup = min(_SAMPLES, len(among), max(at_once, min(parts, 2))), plan.plain_step
    if setup is not None:
        each = max(setup.parts, count // setup.trainers, 1)
        count = setup.trainers * min(each, len(among) // setup.trainers)
    if plan.divided:
        _require_room(training, count)
        training = Training(training.task, iid, 1, training.rand)
    is_split = parts > 1 or (setup is not None and setup.trainers * setup.parts > 1)
    is_private = recipe.privacy.example_clip_norm is not None
    if training.task.tokens and size == 1 and not (is_split or is_private):
        count = min(count, _SEQUENCES)
    samples = select_samples(training.train, among, count, training.rand)
    if is_large(training.initial().nbytes):
        training.gradient.adopt(training.initial())  # frees the module's own copy
    return Trial(training, samples, settings.get("optimizer"), is_private=is_private, is_split=is_split)


def _require_room(training: Any, samples: int) -> None:
    """Raise QuorateError if checking a divided model as a whole would take over a quarter of the free memory."""
    from quorate.core.free_memory import free_memory

    needed = _COPIES * training.layout.numel * training.layout.dtype.itemsize
    needed += samples * sum(training.saved_bytes.values())
    if needed > (free_memory(torch.device("cpu")) or 1 << 32) / 4:
        raise QuorateError(f"the whole model would take {units.size(needed)}, over a quarter of the free memory")


@dataclass
class _Comparison:
    """Compares the code paths of a run with a plain step, and records the findings."""

    trial: Trial
    plain: PlainStep
    findings: Findings
    may_change: bool

    def run(self, recipe: Recipe, size: int, simulated: bool) -> str | None:
        """Compare all paths, and return the next entry that `plain` in [self_check] needs; None if it needs no more."""
        paths = list_paths(recipe, size, self.trial, simulated)
        known = {each: self._compare(each) for each in paths if not each.is_included}
        if all(isinstance(each, Difference) and not each.problem for each in known.values() if each is not None):
            outer = next(each for each in known.values() if each is not None)
            return self._record_results([(each, known.get(each, outer)) for each in paths], recipe)
        return self._record_results(
            [(each, known[each] if each in known else self._compare(each)) for each in paths], recipe
        )

    def _compare(self, path: Path) -> Difference | str | None:
        """Return how a path differs, or why it could not be computed; None if the run does not take it."""
        try:
            step = path.take_step(self.trial)
        except Exception as error:
            return _error_text(error)
        return None if step is None else self.plain.compare(step)

    def _record_results(self, results: Sequence[tuple[Path, Difference | str | None]], recipe: Recipe) -> str | None:
        """Record each path's result as a finding; return the first path that must fall back to plain, or None."""
        self.findings.equal.clear()
        for path, found in results:
            if found is None:
                continue
            if isinstance(found, Difference) and not found.problem and path.parts > 1 and self.trial.mode.has_ranking:
                # Each half of a few samples often has half of the hardest ones, by chance.
                found = self._one_by_one if isinstance(self._one_by_one, Difference) else found
            if isinstance(found, str):
                self._add_note(f"not compared with {path.name}: {found}")
            elif not found.problem:
                self.findings.equal[path.name] = found.gradient
            elif path.is_split and self._is_random:
                self._add_note(f"not compared with {path.name}: the model or its data draw random numbers")
            elif _LEAST < found.gradient <= _ROUNDINGS * self._rounding.gradient:
                self._add_note(
                    f"not decided for {path.name}: {found.problem}, but rounding errors alone change this model's"
                    f" gradient by {self._rounding.gradient:.1%}"
                )
            elif path.plain and path.plain not in recipe.self_check.plain:
                cause = f" ({_COUPLED}; {_DECLARE})" if path.plain == "accumulation" else ""
                if not self.may_change:
                    setting = json.dumps([*recipe.self_check.plain, path.plain])
                    raise SelfCheckError(
                        _describe_difference(path, found) + cause, f"`plain = {setting}` in [self_check], everywhere"
                    )
                kind = Expense if path.plain == "accumulation" else SpeedLimit
                text = f"{_describe_difference(path, found)}{cause}, so {_INSTEAD[path.plain]}"
                self.findings.warnings.append(kind(text))
                return path.plain
            else:
                self._accept_or_refuse(path, found)
        return None

    def _accept_or_refuse(self, path: Path, found: Difference) -> None:
        """Raise `SelfCheckError` for a path that differs, unless DP-SGD defines it so, or a stored run has begun so."""
        difference = _describe_difference(path, found)
        if not path.is_split or not (path.always_coupled or self._is_coupled(path)):
            raise SelfCheckError(difference, "; ".join(filter(None, [path.hint, ANYWAY])))
        if path.always_coupled and self._has_loss_of_example(path):
            self._add_note(f"{path.coupled}, so a step differs from one on the loss of the whole batch")
            return
        problem = f"{difference}: {_COUPLED}"
        if path.coupled:
            problem += f", and {path.coupled}"
        remedy = _OF_EXAMPLE if path.always_coupled else _DECLARE
        if not path.coupled or not self.trial.task.rules.before_0_10:
            raise SelfCheckError(problem, "; ".join(filter(None, [path.hint, remedy, ANYWAY])))
        warning = DataLimit(f"{problem}; {remedy}")
        if warning not in self.findings.warnings:
            self.findings.warnings.append(warning)

    def _has_loss_of_example(self, path: Path) -> bool:
        """Return whether the loss of one example is declared, or is a known mean, such as that over its tokens."""
        task = self.trial.task
        if hasattr(task.loss, "of_example") or task.tokens or unwrap_loss(task.loss):
            return True
        return task.loss is own_loss and not self._is_coupled(path)

    @cached_property
    def _is_random(self) -> bool:
        """Whether the plain step depends on the seed."""
        return self.plain.compare(self.trial.take_plain_step(seed=1).as_step()).gradient > 1e-5

    @cached_property
    def _rounding(self) -> Difference:
        """The effect of rounding-sized errors on the plain step; it can be large with huge attention scores."""
        return self.plain.compare(self.trial.take_plain_step(perturbed=True).as_step())

    def _is_coupled(self, path: Path) -> bool:
        """Return whether the loss couples samples.

        It does if computing it per sample, or in the path's parts, changes the step.
        """
        if not isinstance(found := self._one_by_one, Difference) or found.problem:
            return True
        return (
            path.parts > 1 and isinstance(found := self._compare_parts(path.parts), Difference) and bool(found.problem)
        )

    def _compare_parts(self, parts: int) -> Difference | str | None:
        """Compare the plain step with one that accumulates the gradient over `parts` parts of the batch."""
        return self._compare(Path("", lambda trial: step_once(trial, parts=parts, unpacked=True)))

    @cached_property
    def _one_by_one(self) -> Difference | str | None:
        """The difference between the plain step and one that computes each sample separately."""
        return self._compare_parts(len(self.trial.samples))

    def _add_note(self, note: str) -> None:
        """Add a note to the self-check's findings, unless it is there already."""
        self.findings.notes += [] if note in self.findings.notes else [note]


def _describe_difference(path: Path, found: Difference) -> str:
    """Return the message that a code path's step differs from a plain PyTorch step, and how."""
    return f"self-check: with {path.name}, a step differs from plain PyTorch's on the whole batch: {found.problem}"


def _error_text(error: Exception) -> str:
    return error.problem if isinstance(error, QuorateError) else describe_exception(error)
