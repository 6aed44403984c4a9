"""Cost of the strategy that `quorate advise` recommends, compared with the best one.

For each cluster, every strategy that `advise` knows is simulated with three seeds, until each run has reached the
target, or its mean time can't be the least any more. The figure is the time of the first choice over that of the best,
beside the steps that were simulated for both. The clock is virtual, so the machine does not matter. `--quick` takes
two clusters.

Reading: The cost of a strategy is the simulated time until a digit classifier reaches 95 % accuracy. The clusters are
the examples in `clusters/`. A ratio of 1 means that the recommended strategy is the fastest of all that `advise` knows.

Both the advice and this check use the simulator. The table therefore shows that the search finds the best strategy, and
not that real machines would agree.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from dataclasses import replace
from math import inf
from pathlib import Path

import torch

from benchmarks.support.figures import figure, run
from quorate.analyses.advice.search import Advice, advise
from quorate.analyses.advice.simulations import Reached, Simulations, Trainings, prepare_candidate
from quorate.analyses.advice.store import CurveStore
from quorate.analyses.advice.strategies import Strategy, list_strategies
from quorate.core.errors import QuorateError
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import Recipe

CLUSTERS = ("mixed", "offices", "volunteers", "one_slow", "data_centre")
SEEDS = 3


def mean_seconds(strategy: Strategy, simulations: Simulations, trainings: Trainings, steps: int, least: float) -> float:
    """Return a strategy's mean time over the seeds; infinity if it is above the least, or the target is not reached."""
    total = 0.0
    for more in range(SEEDS):
        assert strategy.recipe is not None
        seeded = replace(strategy, recipe=replace(strategy.recipe, seed=strategy.recipe.seed + more))
        try:
            found = simulations.run(prepare_candidate(seeded, trainings, steps), SEEDS * least - total)
        except QuorateError:
            return inf
        if not isinstance(found, Reached):
            return inf
        total += found.costs["time"] or 0.0
    return total / SEEDS


def compared(recipe: Recipe, target: str) -> tuple[Advice, float, str, float, int]:
    """Return the advice, its first choice's time, the best strategy with its time, and the steps of all simulations."""
    advice, trainings = advise(recipe, target), Trainings(None)
    simulations = Simulations(CurveStore(Path("all")), advice.goal, "time")
    assert recipe.steps is not None
    chosen = mean_seconds(advice.best.strategy, simulations, trainings, recipe.steps, inf)
    name, least = advice.best.strategy.name, chosen
    for strategy in list_strategies(recipe):
        if strategy.recipe is None:
            continue
        seconds = mean_seconds(strategy, simulations, trainings, recipe.steps, least)
        if seconds < least:
            name, least = strategy.name, seconds
    return advice, chosen, name, least, simulations.steps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--target", default="accuracy=0.95")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for cluster in CLUSTERS[:2] if options.quick else CLUSTERS:
            recipe = runs.load_recipe(Path("first_run"), None, None, Path(cluster))
            advice, chosen, best, least, steps = compared(recipe, options.target)
            figure(
                f"cost of the recommended strategy / cost of the best, {cluster}",
                round(chosen / least, 3),
                1.1,
                at_least=False,
                table="cluster",
                row=cluster,
                column="cost of the recommended strategy / cost of the best",
                unit="x",
                first_choice=advice.best.strategy.name,
                seconds=round(chosen, 3),
                best=best,
                simulated_steps=advice.simulated,
                steps_of_all=steps,
            )


if __name__ == "__main__":
    run(main)
