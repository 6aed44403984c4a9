"""Finds the cheapest strategy: forecasts each strategy's cost per step, and simulates the most promising ones.

The unchanged recipe is simulated first, then the other strategies in order of expected cost. A strategy is skipped if
it would cost more than the best one even when converging in as few steps as any other, and a simulation ends as soon as
its cost exceeds the best by a margin. A lucky seed can halve a cost, so the winner is confirmed with further seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from statistics import fmean
from typing import Any, Literal

from quorate.analyses.advice.costs import Costs, forecast_step_costs, require_objective
from quorate.analyses.advice.goal import Goal
from quorate.analyses.advice.simulations import Candidate, Reached, Simulations, Trainings, prepare_candidate
from quorate.analyses.advice.store import CurveStore
from quorate.analyses.advice.strategies import (
    AS_IT_IS,
    Strategy,
    list_strategies,
    require_replaceable,
    single_machine_strategy,
)
from quorate.analyses.advice.trial import simulate
from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.metrics import read_directions
from quorate.core.settings import EarlyStoppingSettings, StudySettings
from quorate.runs.engines.simulator import _resolve_epochs
from quorate.runs.progress import write_line
from quorate.runs.recipe.builders import VALIDATION, VALIDATION_SHARE
from quorate.runs.recipe.recipe import Recipe

Progress = Callable[[float, dict[str, float]], None]
"""Callback that receives the fraction of strategies decided so far, and the metrics of the latest evaluation."""
Status = Literal["reached", "stopped", "missed", "forecast", "refused"]

_MISSED: Status = "missed"
_STOPPED: Status = "stopped"
_SHARE = 0.2
_MARGIN = 1.25  # times the least cost, above which a simulation ends
_SEEDS = 3  # by whose mean the first choice is found, if others are near
_NEAR = 2.0  # times the least cost
_UNLUCKY = 4.0  # times the least cost, at which a simulation with another seed ends


@dataclass(frozen=True)
class Outcome:
    """The search's result for one strategy.

    Args:
        status: "reached": the costs are those of a run that ends at the goal; "stopped": it cost more than other
            strategies; "missed": it did not reach the goal within the step budget; "forecast": it was not simulated,
            and the costs are a lower bound; "refused": it can't run.
        steps: number of steps that the run needs, or had completed when it ended.
        why: reason why the strategy is not in the ranking.
        seeds: number of seeds over which the costs are averaged.
        own: the costs with the recipe's own seed, if several seeds were run.
    """

    strategy: Strategy
    status: Status
    costs: Costs
    steps: int = 0
    measures: Mapping[str, float] | None = None
    why: str = ""
    seeds: int = 1
    own: Costs | None = None

    @property
    def own_costs(self) -> Costs:
        """The costs with the recipe's own seed."""
        return self.costs if self.own is None else self.own


@dataclass(frozen=True)
class Advice:
    """The result of a search for the cheapest strategy.

    Args:
        recipe: the user's recipe.
        given: whether the user set the goal; otherwise the goal is the result of the unchanged recipe.
        least: the name of the cost by which strategies are ranked.
        outcomes: the ranked outcomes, followed by all others.
        evaluate: the best strategy's evaluation interval, in steps.
        simulated: number of simulated steps, summed over all workers.
        alone: the outcome of training on a single machine, if that is cheaper than the best strategy.
        reused: The number of simulations that an earlier search has stored, and that were not repeated.
        unidentified: The reason why the simulations will never be reused, or "".
    """

    recipe: Recipe
    goal: Goal
    given: bool
    least: str
    outcomes: Sequence[Outcome]
    evaluate: int
    simulated: int
    alone: Outcome | None = None
    reused: int = 0
    unidentified: str = ""

    @property
    def ranking(self) -> list[Outcome]:
        """The strategies that reach the goal, the cheapest first."""
        return [each for each in self.outcomes if each.status == "reached"]

    @property
    def best(self) -> Outcome:
        """The outcome of the cheapest strategy."""
        return self.outcomes[0]

    @property
    def selected_on(self) -> str | None:
        """The data on which the goal is measured, "validation" or "test"; None if it is a number of steps."""
        if self.goal.target is None:
            return None
        return "validation" if {VALIDATION, VALIDATION_SHARE} & self.recipe.tables["task"].keys() else "test"

    @property
    def as_it_is(self) -> Outcome:
        """The outcome of the user's unchanged recipe."""
        return next(each for each in self.outcomes if each.strategy.name == AS_IT_IS)


def advise(
    recipe: Recipe,
    target: str | None = None,
    least: str = "time",
    data: Path | None = None,
    leave_out: bool = True,
    progress: Progress = lambda share, measures: None,
    fresh: bool = False,
) -> Advice:
    """Find the cheapest strategy for a recipe's task on the machines of its cluster.

    Args:
        target: the goal, e.g. "accuracy=0.95", "loss=0.2" or "steps=1000"; None: match the unchanged recipe's result.
        least: the cost to minimize, a name in `OBJECTIVES`.
        data: the folder of data sets.
        leave_out: whether strategies may exclude the slowest machines.
        fresh: Whether to repeat the simulations that an earlier search has stored.

    Raises:
        QuorateError: if the recipe can't be compared, or no strategy reaches the goal.
    """
    recipe.require_training("advice on strategies")
    require_replaceable(recipe)
    require_objective(least, recipe.cluster)
    recipe = replace(recipe, study=StudySettings())  # only the training of all rows is simulated
    if recipe.early_stopping.metric is not None:
        write_line("[early_stopping] is not used, nor written to the advised recipe: the target ends each training")
    recipe = replace(recipe, early_stopping=EarlyStoppingSettings())
    trainings = Trainings(data)
    training = trainings.get_or_build(recipe)
    if training.task.validation is not None:  # the task's own validation data take the place of any share
        tables = {**recipe.tables, "task": {VALIDATION_SHARE: _SHARE, **recipe.tables["task"]}}
        recipe, trainings = replace(recipe, tables=tables), Trainings(data)
        training = trainings.get_or_build(recipe)
    recipe = _resolve_epochs(recipe, recipe.workers, training)
    if recipe.steps is None:
        raise RecipeError(
            "the program has no `steps` setting, which is needed to compare strategies", "steps = 300 in [program]"
        )
    store = CurveStore.for_recipe(recipe, training, data=data, fresh=fresh)
    with store.record_files():
        found = _search(recipe, target, least, leave_out, progress, trainings, store)
    return replace(found, reused=len(store.reused), unidentified=store.key.unidentified)


def _search(
    recipe: Recipe,
    target: str | None,
    least: str,
    leave_out: bool,
    progress: Progress,
    trainings: Trainings,
    store: CurveStore,
) -> Advice:
    """Simulate or forecast every strategy, confirm the winner with more seeds, and return the `Advice`."""
    assert recipe.steps is not None
    listed = list_strategies(recipe, leave_out)
    goal = _resolve_goal(listed[0], trainings, target, recipe.steps, store)
    if goal.target is None:  # a step of fewer machines has fewer samples
        listed = [each for each in listed if not each.left_out]
    search = Search(Simulations(store, goal, least), trainings, recipe.steps, progress, len(listed))
    search.simulate(listed[0], inf)
    search.decide_all(listed[1:])
    if not search.ranking:
        raise RunError(*_explain_no_result(search.outcomes, goal))
    search.confirm()
    single = single_machine_strategy(recipe) if leave_out and goal.target is not None else None
    cheaper = None if single is None else search.simulate_if_cheaper(single)
    outcomes = sorted(search.outcomes, key=lambda each: _outcome_sort_key(each, least))
    best = search.candidates[outcomes[0].strategy.name]
    done = search.simulations.steps
    return Advice(recipe, goal, target is not None, least, outcomes, best.recipe.record.evaluate, done, cheaper)


def _resolve_goal(as_it_is: Strategy, trainings: Trainings, target: str | None, steps: int, store: CurveStore) -> Goal:
    """Parse the user's target or, without one, simulate the unchanged recipe and use its result as the goal."""
    assert as_it_is.recipe is not None
    if target is not None:
        task = trainings.get_or_build(as_it_is.recipe).task
        return Goal.parse(
            target, steps, ["test_loss", *task.metrics] if len(task.test) else [], read_directions(task.metrics)
        )
    try:
        first = prepare_candidate(as_it_is, trainings, steps)
    except QuorateError as error:
        problem = f"the recipe can't run as it is, so a target is needed: {error.problem}"
        raise RecipeError(problem, "--target accuracy=0.95") from error
    curve = store.get(first.recipe)
    if curve is None or not curve.complete:
        curve = simulate(first.recipe, first.training)
        store.add(first.recipe, curve)
    return Goal.from_metrics(curve.points[-1].measures, steps)


class Search:
    """The state of a search for the cheapest strategy: the outcomes so far, and the best cost.

    Args:
        steps: number of steps in the user's recipe.
        total: number of strategies.
    """

    def __init__(
        self, simulations: Simulations, trainings: Trainings, steps: int, progress: Progress, total: int
    ) -> None:
        """Start an empty search for the cheapest strategy, and forward the simulations' progress reports."""
        self.simulations, self._trainings, self._steps = simulations, trainings, steps
        self._progress, self._total = progress, total
        self.outcomes: list[Outcome] = []
        self.candidates: dict[str, Candidate] = {}
        self._best, self._fewest = inf, inf  # costs, and steps to the goal
        simulations.progress = lambda measures: progress(self._share, dict(measures))

    @property
    def _share(self) -> float:
        """Return the fraction of strategies that have an outcome, for progress reports."""
        return min(1.0, len(self.outcomes) / self._total)

    @property
    def ranking(self) -> list[Outcome]:
        """The strategies that reach the goal, the cheapest first."""
        reached = [each for each in self.outcomes if each.status == "reached"]
        return sorted(reached, key=lambda each: self._cost(each.costs))

    def _record_outcome(self, strategy: Strategy, status: Status, costs: Costs, **more: Any) -> None:
        """Append a strategy's status and costs to the outcomes, and report the search's progress."""
        self.outcomes.append(Outcome(strategy, status, costs, **more))
        self._progress(self._share, {})

    def decide_all(self, listed: Sequence[Strategy]) -> None:
        """Simulate, skip or reject each strategy, in order of expected cost, and record the outcomes."""
        ready = []
        for strategy in listed:
            try:
                made = prepare_candidate(strategy, self._trainings, self._steps)
                costs = forecast_step_costs(made.recipe, made.training)
            except QuorateError as error:
                self._record_outcome(strategy, "refused", {}, why=error.problem)
                continue
            ready.append((self._cost(costs) * strategy.steps, costs, made))
        ready.sort(key=lambda each: each[0])
        known = dict[str, int]()
        for _, costs, made in ready:
            self._simulate_or_skip(made, costs, known)

    def confirm(self) -> None:
        """While rivals are close, rerun the leading strategy with more seeds, until the leader also wins on average."""
        if self.simulations.goal.target is None:
            return
        while True:
            first, *others = self.ranking
            near = [each for each in others if self._cost(each.costs) <= _NEAR * self._cost(first.costs)]
            if first.seeds > 1 or not near:
                return
            self.outcomes[self.outcomes.index(first)] = self._average_over_seeds(first)

    def _average_over_seeds(self, outcome: Outcome) -> Outcome:
        """Simulate the outcome's strategy with further seeds, and return the outcome with the mean costs."""
        recipe, found = outcome.strategy.recipe, [outcome.costs]
        assert recipe is not None
        for more in range(1, _SEEDS):
            other = replace(outcome.strategy, recipe=replace(recipe, seed=recipe.seed + more))
            made = prepare_candidate(other, self._trainings, self._steps)
            result = self.simulations.run(made, _UNLUCKY * self._cost(outcome.costs))
            found.append(result.costs if isinstance(result, Reached) else result.last.costs)
        return replace(outcome, costs=_mean_costs(found), seeds=_SEEDS, own=outcome.costs)

    def simulate_if_cheaper(self, strategy: Strategy) -> Outcome | None:
        """Simulate an extra strategy outside the ranking; return its outcome if it beats the best one, else None."""
        limit, search = self._cost(self.ranking[0].costs), copy(self)
        search.outcomes = []
        search.simulate(strategy, limit)
        return next(iter(search.ranking), None)

    def _cost(self, costs: Costs) -> float:
        """Return the cost being minimized, or 0 if it is unknown."""
        return costs[self.simulations.least] or 0.0

    def _simulate_or_skip(self, made: Candidate, costs: Costs, known: dict[str, int]) -> None:
        """Simulate a strategy, unless its forecast already shows that it can't win.

        Args:
            costs: forecast costs of one step.
            known: steps to the goal for each group of strategies that converge alike, keyed by `Strategy.alike`.
        """
        strategy, steps = made.strategy, self._fewest
        if strategy.alike in known:
            steps, why = known[strategy.alike], "converges like a cheaper strategy"
        elif steps * self._cost(costs) > _MARGIN * self._best:
            why = "a step costs too much"
        else:
            self.simulate(strategy, _MARGIN * self._best)
            last = self.outcomes[-1]
            if last.status != "refused":
                known[strategy.alike] = last.steps
            return
        least = {name: None if cost is None else cost * steps for name, cost in costs.items()}
        self._record_outcome(strategy, "forecast", least, steps=int(steps), why=why)

    def simulate(self, strategy: Strategy, limit: float) -> None:
        """Simulate a strategy until it reaches the goal or its cost exceeds `limit`, and record the outcome."""
        try:
            made = prepare_candidate(strategy, self._trainings, self._steps)
            found = self.simulations.run(made, limit)
        except QuorateError as error:
            self._record_outcome(strategy, "refused", {}, why=error.problem)
            return
        self.candidates[strategy.name] = made
        if isinstance(found, Reached):
            self._best, self._fewest = min(self._best, self._cost(found.costs)), min(self._fewest, found.steps)
            self._record_outcome(strategy, "reached", found.costs, steps=found.steps, measures=found.measures)
            return
        last, status = found.last, _MISSED if found.complete else _STOPPED
        why = f"all {last.step} steps were not enough" if found.complete else "costs more than others"
        self._record_outcome(strategy, status, last.costs, steps=last.step, measures=last.measures, why=why)


def _mean_costs(costs: Sequence[Costs]) -> Costs:
    """Return the mean of each cost that is known."""
    known = {name: [each[name] for each in costs] for name in costs[0]}
    return {
        name: None if None in values else fmean(value for value in values if value is not None)
        for name, values in known.items()
    }


_RANKS = ("reached", "stopped", "missed", "forecast", "refused")


def _outcome_sort_key(outcome: Outcome, least: str) -> tuple[int, float]:
    """Return a key that sorts outcomes by status, then by the cost named `least`."""
    return _RANKS.index(outcome.status), outcome.costs.get(least) or 0.0


def _explain_no_result(outcomes: Sequence[Outcome], goal: Goal) -> tuple[str, str]:
    """Return the error message and hint for a search in which no strategy reached the goal."""
    assert goal.target is not None
    name, simulated = goal.target.measure, [each for each in outcomes if each.measures]
    values = [(each.measures or {})[name] for each in simulated if name in (each.measures or {})]
    if not values:
        return f"no strategy could be simulated: {outcomes[0].why}", "`quorate check` with the recipe"
    nearest = min(values, key=lambda value: abs(value - goal.target.level))  # type: ignore[union-attr]
    return (
        f"no strategy reaches {goal} in {goal.steps} steps; the nearest came to {nearest:.4g}",
        "a target within reach",
    )
