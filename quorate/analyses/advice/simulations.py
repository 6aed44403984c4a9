"""Simulates strategies until they reach the goal, stopping early those that can no longer be among the best."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path

from quorate.analyses.advice.costs import Costs
from quorate.analyses.advice.goal import Goal
from quorate.analyses.advice.memory import require_memory
from quorate.analyses.advice.store import CurveStore
from quorate.analyses.advice.strategies import Strategy
from quorate.analyses.advice.trial import Curve, Point, simulate
from quorate.analyses.runs import warn_of_problem
from quorate.core.errors import RunError
from quorate.runs.devices import choose_shared_device, move_training
from quorate.runs.engines.simulator import Simulator
from quorate.runs.preparation import Launcher, prepare_run
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

Progress = Callable[[Mapping[str, float]], None]
"""Callback that receives the metrics of the latest evaluation."""

_EVALUATIONS = 60  # in the recipe's number of steps
_RARER = 4  # times as many steps between evaluations that take virtual time
_ATTEMPTS = 6  # to find the steps after which also the final model reaches the target


class Trainings:
    """A cache of `Training` objects, so that the task is prepared only once for each seed and worker layout.

    Args:
        data: the folder of data sets.
    """

    def __init__(self, data: Path | None) -> None:
        """Create an empty cache of `Training` objects for the task in the given data folder."""
        self._data = data
        self._made: dict[Hashable, Training] = {}

    def get_or_build(self, recipe: Recipe) -> Training:
        """Return the recipe's `Training` on the CPU, building it on first use."""
        return self._load(recipe, "cpu")

    def _load(self, recipe: Recipe, device: str) -> Training:
        """Return the recipe's `Training` on a device, as the simulator loads it."""
        plan = recipe.plan(recipe.workers)
        machines = (recipe.workers, recipe.cluster.model_dump_json(), device)
        key = (recipe.seed, plan.trainers, plan.divided, plan.fault_tolerant, recipe.self_check.plain, machines)
        if key not in self._made:
            training = Simulator().load(recipe, recipe.workers, self._data)
            if not isinstance(training, Training):
                raise RunError("strategies can only be compared for dense models")
            move_training(recipe, training, device, warn_of_problem)
            self._made[key] = training
        return self._made[key]

    def _prepare(self, recipe: Recipe) -> tuple[Recipe, Training]:
        """Prepare a recipe as a run does, and return it with its `Training` on the recipe's device."""
        role = Launcher(simulated=True, members=Simulator().initial_member_count(recipe, recipe.workers))
        recipe = prepare_run(recipe, recipe.workers, self.get_or_build, role).recipe
        return recipe, self._load(recipe, choose_shared_device(recipe, None, warn_of_problem))


@dataclass(frozen=True)
class Candidate:
    """A strategy that has been prepared for simulation.

    Args:
        recipe: the strategy's recipe, with the evaluation interval that the search needs.
        training: the `Training` built from the recipe.
    """

    strategy: Strategy
    recipe: Recipe
    training: Training

    def recipe_with_steps(self, steps: int) -> Recipe:
        """Return a copy of the recipe that runs for `steps` steps."""
        program = {**self.recipe.tables["program"], "steps": steps}
        return replace(self.recipe, tables={**self.recipe.tables, "program": program})


def prepare_candidate(strategy: Strategy, trainings: Trainings, steps: int) -> Candidate:
    """Prepare a strategy for simulation: build its `Training`, set the evaluation interval and check memory.

    Args:
        steps: number of steps in the user's recipe.

    Raises:
        QuorateError: if the strategy can't run, or needs more memory than the machines have.
    """
    if strategy.recipe is None:
        raise RunError(strategy.refused)
    recipe = strategy.recipe
    every = max(1, steps // _EVALUATIONS)
    if recipe.plan(recipe.workers).divided:
        every *= _RARER
    tau = recipe.tables.get("period", {}).get("tau", 1)
    every = tau * max(1, round(every / tau))  # when workers have just synchronised
    recipe = replace(recipe, record=recipe.record.model_copy(update={"evaluate": every}))
    recipe, training = trainings._prepare(recipe)
    require_memory(recipe, trainings.get_or_build(recipe))
    return Candidate(strategy, recipe, training)


@dataclass(frozen=True)
class Reached:
    """The result of a simulation that reached the goal.

    Args:
        steps: number of steps needed.
        costs: total costs of the run.
        measures: metrics of the final model.
    """

    steps: int
    costs: Costs
    measures: Mapping[str, float]


@dataclass(frozen=True)
class Stopped:
    """A simulation that has not reached the goal.

    Args:
        last: the simulation's last evaluation.
        complete: whether all steps were run; otherwise the cost limit was exceeded.
    """

    last: Point
    complete: bool


@dataclass
class Simulations:
    """Simulates candidates, and caches their learning curves.

    Args:
        goal: the goal that candidates must reach.
        least: name of the cost being minimized.
        progress: callback for each evaluation.
        steps: number of steps simulated so far, summed over all workers.
    """

    store: CurveStore
    goal: Goal
    least: str
    progress: Progress = lambda measures: None
    steps: int = field(default=0)

    def run(self, tried: Candidate, limit: float = inf) -> Reached | Stopped:
        """Simulate a candidate until it reaches the goal, or costs more than a limit.

        Raises:
            QuorateError: if its program or the task fails.
        """
        if self.goal.target is None:
            return self._run_fixed_steps(tried, self.goal.steps, limit)
        curve = self._load_or_simulate_curve(
            tried.recipe_with_steps(self.goal.steps), tried.training, limit, until_reached=True
        )
        last = self._find_stopping_point(curve, limit, until_reached=True) or curve.points[-1]
        if not self.goal.is_met_by(last.measures):
            return Stopped(last, curve.complete)
        for more in range(_ATTEMPTS):  # a single worker may be better than the final mean
            found = self._run_fixed_steps(tried, last.step + more * tried.recipe.record.evaluate, limit)
            if isinstance(found, Reached) or not found.complete:
                return found
        return found

    def _run_fixed_steps(self, tried: Candidate, steps: int, limit: float) -> Reached | Stopped:
        """Simulate a run of exactly `steps` steps, unless it exceeds the cost limit, and check it against the goal."""
        curve = self._load_or_simulate_curve(tried.recipe_with_steps(steps), tried.training, limit, until_reached=False)
        last = self._find_stopping_point(curve, limit, until_reached=False)
        if last is not None:
            return Stopped(last, complete=False)
        last = curve.points[-1]
        if self.goal.target is None or self.goal.is_met_by(last.measures):
            return Reached(steps, last.costs, last.measures)
        return Stopped(last, complete=True)

    def _load_or_simulate_curve(self, recipe: Recipe, training: Training, limit: float, until_reached: bool) -> Curve:
        """Return the cached learning curve if it is long enough; otherwise simulate the recipe and cache its curve."""
        known = self.store.get(recipe)
        if known is not None and (known.complete or self._find_stopping_point(known, limit, until_reached) is not None):
            return known

        def report_and_check_stop(point: Point) -> bool:
            """Report progress, and return whether the simulation should stop at this point."""
            self.progress(point.measures)
            return self._should_stop(point, limit, until_reached)

        curve = simulate(recipe, training, report_and_check_stop)
        self.steps += curve.points[-1].step * recipe.workers
        self.store.add(recipe, curve)
        return curve

    def _find_stopping_point(self, curve: Curve, limit: float, until_reached: bool) -> Point | None:
        """Return the curve's first point at which a simulation would stop, or None."""
        return next((point for point in curve.points if self._should_stop(point, limit, until_reached)), None)

    def _should_stop(self, point: Point, limit: float, until_reached: bool) -> bool:
        """Return whether the point exceeds the cost limit or, with `until_reached`, meets the goal."""
        cost = point.costs[self.least]
        return (cost is not None and cost > limit) or (until_reached and self.goal.is_met_by(point.measures))
