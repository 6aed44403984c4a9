"""Simulates a recipe in memory, with real training, until it reaches a target or costs too much.

The result is a learning curve: the metrics and costs at each evaluation. Clock and parameters match those of `quorate
run`, but no run folder is written.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch

from quorate.analyses.advice.costs import Costs, costs_at
from quorate.core import state_names
from quorate.core.trees import Tree
from quorate.engines.trace import Trace
from quorate.runs.engines.simulator import resolve_fault_schedule, restarts_on_member_change, simulate_recipe
from quorate.runs.open_run import build_run_exchange
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import IntervalRecorder, committed_parameters, is_due
from quorate.runs.returned_model import model_at_step
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.training import Training


@dataclass(frozen=True)
class Point:
    """One evaluation on a learning curve.

    Args:
        step: number of steps completed by the first worker.
        costs: the run's costs up to this step.
        measures: metrics of the model that the run would return if it ended at this step.
    """

    step: int
    costs: Costs
    measures: Mapping[str, float]


@dataclass(frozen=True)
class Curve:
    """The learning curve of a simulation.

    Args:
        complete: whether the program ran to its end, rather than being stopped early.
    """

    points: tuple[Point, ...]
    complete: bool


class _Ended(Exception):
    """Raised to stop a simulation early, once its curve is long enough."""


class _Observer(IntervalRecorder):
    """Records a learning curve in memory.

    Args:
        enough: callback that receives each new point, and returns whether to stop the simulation.
    """

    def __init__(self, recipe: Recipe, training: Training, trace: Trace, enough: Callable[[Point], bool]) -> None:
        """Set up a recorder that keeps a learning curve in memory; `enough` tells at which point to stop."""
        super().__init__(recipe.record)
        self._recipe, self._training, self._trace, self._enough = recipe, training, trace, enough
        self.points: list[Point] = []
        elastic = restarts_on_member_change(recipe, resolve_fault_schedule(recipe, recipe.workers))
        exchange = build_run_exchange(recipe, recipe.workers, training)
        self._model = None if elastic else model_at_step(recipe.program, training, exchange)
        self._committed: dict[int, dict[int, Tree]] = {}  # states of steps that not all ranks have done yet
        self._costs: dict[int, Costs] = {}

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
        """If an evaluation is due, evaluate the model and add its metrics and costs to the learning curve."""
        divided = isinstance(self._training, DividedTraining)
        due = is_due(self._recipe.record.evaluate, step) or (divided and step == self._recipe.steps)
        if not due or (rank != 0 and self._model is None):
            return
        if rank == 0:
            self._costs[step] = costs_at(self._recipe.cluster, self._trace, now)
        parameters = committed_parameters(shared, own)
        if self._model is not None:
            states = self._committed.setdefault(step, {})
            states[rank] = state_names.copy_codec_state(own)
            if len(states) < self._recipe.workers:
                return
            parameters = self._model(step, shared, self._committed.pop(step))
        if parameters is None and not divided:
            measures: Mapping[str, float] = {}
        else:
            measures = dict(metrics or {}) if parameters is None else self._training.measure(parameters)[0]
        self.add(step, self._costs.pop(step), measures)

    def add(self, step: int, costs: Costs, measures: Mapping[str, float]) -> None:
        """Append a point to the learning curve.

        Raises:
            _Ended: if the curve is long enough.
        """
        self.points.append(Point(step, costs, measures))
        if self._enough(self.points[-1]):
            raise _Ended


def simulate(recipe: Recipe, training: Training, enough: Callable[[Point], bool] = lambda point: False) -> Curve:
    """Simulate a recipe until its program ends or `enough` returns True, and return the learning curve.

    Args:
        training: the `Training` built from the recipe.
        enough: callback that receives the point of each evaluation set in [record], and returns whether to stop.

    Raises:
        QuorateError: if the program or the task fails.
    """
    torch.set_num_threads(recipe.simulator.threads)
    size, trace = recipe.workers, Trace(recipe.workers)
    observer = _Observer(recipe, training, trace, enough)
    try:
        returned = simulate_recipe(recipe, size, training, recorder=observer, trace=trace)[0]
        divided, last = isinstance(training, DividedTraining), observer.points[-1] if observer.points else None
        measures = last.measures if divided and last is not None else training.measure(returned)[0]
        costs = costs_at(recipe.cluster, trace, trace.seconds)
        observer.add(recipe.steps or (last.step if last is not None else 0), costs, measures)
    except _Ended:
        return Curve(tuple(observer.points), complete=False)
    return Curve(tuple(observer.points), complete=True)
