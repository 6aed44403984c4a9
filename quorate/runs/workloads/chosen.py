"""The workload of a replicated model whose program chooses its own training strategy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from quorate.core.trees import Tree, branch
from quorate.engines import NullRecorder
from quorate.programs.auto_choice.timings import Timings
from quorate.programs.auto_choice.ways import CHOICE, SCATTERED, Way
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.runs.recipe.recipe_tables import cluster_table, codec_tables, minimal_tables, with_program
from quorate.runs.recipe.slow_machines import cluster_without
from quorate.runs.short_simulations import ShortSimulations
from quorate.runs.trace_sums import Forecast
from quorate.runs.workloads.replicated import Replicated
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training


class Chosen(Replicated):
    """A replicated model whose forecasts and results name the strategy that the program chose."""

    def facts(self, recipe: Recipe, size: int) -> dict[str, Any]:
        """Return the empty `run.json` entry in which `quorate.runs.observers.choice` records the strategies."""
        return {CHOICE: []}

    def collect_warnings(self, recipe: Recipe, training: PreparedTask) -> list[tuple[str, str]]:
        """Return a line naming the initial strategy, and a caveat on the forecast if some machines are unused."""
        way, every = initial_strategy(recipe, recipe.workers, training), recipe.record.checkpoint
        lines = [(CHOICE, str(way))]
        if recipe.plan(recipe.workers).has_clock:
            lines.append(("", "the forecast counts all `steps`; only the run itself measures how many its clock skips"))
        if not way.uses_all:
            when = f"every {every} steps (`checkpoint` in [record]) and at the end" if every else "at the end"
            sent = f"the machines that wait receive the model {when}"
            lines.append(("", f"{sent}; the forecast omits this, and on slow links it can take most of the time"))
        return lines

    def faster_alone(self, seconds: float, computing: float, workers: int) -> str:
        """Return "": if one machine alone were faster, the program would have chosen that."""
        return ""

    def outcome(self, where: Path, facts: Mapping[str, Any]) -> list[str]:
        """Return the result's summary lines, preceded by the last strategy that was chosen, and by a clock's gain."""
        lines = []
        for last in facts.get(CHOICE, [])[-1:]:
            lines.append(f"step {last['step']}: {last['way']}")
            if "work" in last:
                lines.append(last["work"])
        return lines + super().outcome(where, facts)

    def forecast(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast the run's costs from an equivalent recipe whose training strategy is fixed."""
        return super().forecast(*_equivalent_fixed_recipe(recipe, size, training))

    def forecast_step(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast one step's costs from an equivalent recipe whose training strategy is fixed."""
        return super().forecast_step(*_equivalent_fixed_recipe(recipe, size, training))


class _StrategyFound(Exception):
    """Raised to end a simulation as soon as the chosen strategy is known."""

    def __init__(self, way: Way) -> None:
        self.way = way


class _FirstCommit(NullRecorder):
    """A recorder that ends a simulation at the first step with a chosen strategy.

    Args:
        has_clock: Whether the program stands for a script, which chooses only after it has timed its first steps.
        steps: Those of the whole run.
    """

    def __init__(self, has_clock: bool, steps: int) -> None:
        self._has_clock = has_clock
        self._steps = steps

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
        """End the simulation by raising `_StrategyFound` with the strategy in the shared state."""
        choice = branch(shared, CHOICE)
        is_timing = self._has_clock and not Timings.from_state(choice).alone
        if not is_timing or step == self._steps:
            raise _StrategyFound(Way.from_state(choice))


def initial_strategy(recipe: Recipe, size: int, training: PreparedTask) -> Way:
    """Return the strategy that the program would choose at the start, on the machines of the recipe's cluster."""
    steps = recipe.steps or 1
    recorder = _FirstCommit(recipe.plan(size).has_clock, steps)
    try:
        ShortSimulations(recipe, size, training).run(steps, recorder=recorder)
    except _StrategyFound as found:
        return found.way
    raise AssertionError("a program commits its steps")


def _equivalent_fixed_recipe(recipe: Recipe, size: int, training: PreparedTask) -> tuple[Recipe, int, PreparedTask]:
    """Return a recipe equivalent to the initially chosen strategy, with its number of workers and prepared task."""
    assert isinstance(training, Training)
    way, given = initial_strategy(recipe, size, training), recipe.tables["program"]
    tables, program = (
        minimal_tables(recipe),
        {"name": "synchronous_sgd", "steps": recipe.steps, "batch": given["batch"]},
    )
    if not way.uses_all:
        members = way.members(size)
        others = [rank for rank in range(size) if rank not in members]
        machines = cluster_table(cluster_without(recipe.cluster, size, others, recipe.rand))
        program["batch"] = given["batch"] if given["batch"] == "full" else round(size * given["batch"] / len(members))
        tables, size = {**tables, "workers": len(members), "cluster": machines}, len(members)
        training = Training(training.task, recipe.partition, size, training.rand)
    if way.alone >= 0:
        return resolve(with_program(tables, program), recipe.name, recipe.folder), size, training
    chosen: dict[str, Any] = {key: each for key, each in tables.items() if key in ("codec", "collective")}
    if way.codec:
        chosen["codec"] = codec_tables(way.codec)
    if way.collective == SCATTERED and not way.streams:
        chosen["sparse_collective"] = {"name": way.collective}
    elif way.collective and not way.streams:
        chosen["collective"] = {"name": way.collective}
    program["load_balancing"] = True
    if way.streams:
        program |= {"name": "streaming_sgd", **asdict(way.rounds)}
    elif way.period > 1:
        program |= {"name": "local_sgd", "overlap": way.overlap}
        chosen["period"] = {"name": "every", "tau": way.period}
    return resolve(with_program(tables, program, **chosen), recipe.name, recipe.folder), size, training
