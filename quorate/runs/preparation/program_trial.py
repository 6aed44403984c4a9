"""Finds mistakes in a program without a `Plan` that would show only on real processes or after a resume.

The program's first steps are simulated several times, and the committed states are compared.

A program is refused if it skips or misnumbers commits, is not repeatable, reuses the argument of `all_reduce`, or
continues differently after `restore`. State that first changes in later steps is not covered. The trials are skipped if
the parameters times the square of the number of workers exceed 100 million.
"""

from __future__ import annotations

import warnings
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core import global_generators
from quorate.core.checkpoint import Checkpoint
from quorate.core.errors import QuorateError
from quorate.core.trees import Tree, flatten, map_tree
from quorate.engines import NullRecorder
from quorate.engines.simulator.simulator import Simulator
from quorate.runs.open_run import build_program, build_run_exchange
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import restore_rank_state
from quorate.training.training import Training
from quorate.training.trial_pass import isolate

_SAVED = 2  # the commit from which the trial resumes
_LAST = 4  # the commit that is compared
_SAMPLES = 8  # of the batch that shows whether the task is repeatable
_MOST_STEPS = 32  # ends a program that commits rarely or never
_MOST_ENTRIES = 10**8  # if every worker gathers the updates of all


class Mistake(NamedTuple):
    """What is wrong with a program, and what to change."""

    problem: str
    remedy: str


_MISNUMBERED = Mistake(
    "the program does not commit the steps 1, 2, 3 and so on, so checkpoints may be missing or wrong",
    "call `node.commit(step + 1, ...)` after each step",
)
_NOT_REPEATABLE = Mistake(
    "two trials of the program with one seed gave different results",
    "draw random numbers from `training.rand`, and keep no state in global variables",
)
_REUSES_ARGUMENT = Mistake(
    "the program uses a tensor after passing it to `all_reduce` or `exchange`, which may overwrite it, so real"
    " processes give another result than a simulation",
    "pass `tensor.clone()`, and use the returned tensor",
)
_NOT_RESUMABLE = Mistake(
    "a resumed trial of the program did not give the result of an uninterrupted one",
    "commit all state that changes, and continue with the step and the states that `node.restore` returns",
)
_WRITES_INITIAL = Mistake(
    "the program has written to `training.initial()`, which all simulated workers share",
    "use `training.initial().clone()`",
)


class _Commit(NamedTuple):
    step: int
    shared: Tree
    own: Tree


class _TrialOver(Exception):
    """Ends a trial before the program's last step."""


class _Commits(NullRecorder):
    """Keeps two commits of each rank, and restores the first ones of an earlier trial."""

    def __init__(self, size: int, earlier: _Commits | None) -> None:
        self._earlier = earlier
        self._counts = [0] * size
        self.saved: dict[int, _Commit] = {}
        self.last: dict[int, _Commit] = {}
        self.losses: dict[int, float] = {}
        self.is_numbered = True

    def should_checkpoint(self, step: int) -> bool:
        return step == _SAVED

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        if self._earlier is None:
            return 0, shared, own
        self._counts[rank] = _SAVED
        saved = self._earlier.saved
        return restore_rank_state(
            Checkpoint(_SAVED, saved[0].shared, {rank: saved[rank].own}, []), rank, shared, own, None
        )

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        self._counts[rank] += 1
        self.is_numbered &= step == self._counts[rank]
        kept = {_SAVED: self.saved, _LAST: self.last}.get(self._counts[rank])
        if kept is not None:
            kept[rank] = _Commit(step, map_tree(Tensor.clone, shared), map_tree(Tensor.clone, own))
            self.losses[rank] = float(loss)
        if self.is_complete:
            raise _TrialOver

    @property
    def is_complete(self) -> bool:
        return len(self.last) == len(self._counts)

    def agrees_with(self, other: _Commits) -> bool:
        """Return whether all ranks have ended with the same step, loss and state."""
        try:
            torch.testing.assert_close(
                self._list_results(), other._list_results(), rtol=1e-6, atol=1e-9, equal_nan=True
            )
        except AssertionError:
            return False
        return True

    def _list_results(self) -> dict[int, Any]:
        return {
            rank: [each.step, self.losses[rank], flatten(each.shared), flatten(each.own)]
            for rank, each in self.last.items()
        }


def is_affordable(size: int, training: Training) -> bool:
    """Return whether the workers' copies of a trial are small enough."""
    return size**2 * training.layout.numel <= _MOST_ENTRIES


def find_mistake(recipe: Recipe, size: int, training: Training) -> Mistake | None:
    """Return the first mistake that the trials show. The prepared task must be loaded again afterwards."""
    initial = training.initial().clone()
    first = _simulate(recipe, size, training, 0)
    if not torch.allclose(initial, training.initial(), rtol=0, atol=0, equal_nan=True):
        return _WRITES_INITIAL
    if not first.is_numbered:
        return _MISNUMBERED
    if not first.is_complete:  # it is short, or the run reports its failure
        return None
    if not _has_repeatable_gradients(training):  # then all trials differ, whatever the program does
        return None
    if not first.agrees_with(_simulate(recipe, size, training, 1, overwrites=True)):
        if first.agrees_with(_simulate(recipe, size, training, 1)):
            return _REUSES_ARGUMENT
        return _NOT_REPEATABLE
    if not first.agrees_with(_simulate(recipe, size, training, 0, earlier=first)):
        return _NOT_RESUMABLE
    return None


def _has_repeatable_gradients(training: Training) -> bool:
    """Return whether a batch has the same gradient twice; it has not if the data have a generator of their own."""
    gradients = []
    with warnings.catch_warnings(action="ignore"), suppress(QuorateError):
        for _ in range(2):
            with isolate(training.gradient.objective, 0):
                gradients.append(training.gradient(training.initial(), training.batch(0, 0, _SAMPLES))[1].clone())
    return not gradients or torch.equal(gradients[0], gradients[-1])


def _simulate(
    recipe: Recipe,
    size: int,
    training: Training,
    global_seed: int,
    *,
    overwrites: bool = False,
    earlier: _Commits | None = None,
) -> _Commits:
    """Simulate the first steps; the commits are incomplete if the program fails."""
    commits = _Commits(size, earlier)
    settings = {}
    if isinstance(recipe.program.keywords.get("steps"), int):
        settings["steps"] = min(recipe.program.keywords["steps"], _MOST_STEPS)
    exchange = build_run_exchange(recipe, size, training)

    def start(node: Any) -> Coroutine[Any, Any, Any]:
        if overwrites:
            _overwrite_arguments(node)
        own = replace(exchange, codec=deepcopy(exchange.codec))
        return build_program(recipe, size, training, own, settings)(node)

    with (
        isolate(training.gradient.objective, 0),
        global_generators.seed_all_temporarily(global_seed),
        warnings.catch_warnings(action="ignore"),  # the run gives them
        suppress(Exception),
    ):
        Simulator(size, rand=training.rand, recorder=commits, isolates=True).run(start)
    return commits


def _overwrite_arguments(node: Any) -> None:
    """Make a simulated node's `all_reduce` change its argument, as that of a real process does."""
    all_reduce = node.all_reduce

    def overwrite(tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        given = tensor.clone()
        tensor.fill_(1)
        return all_reduce(given, *args, **kwargs)

    node.all_reduce = overwrite
