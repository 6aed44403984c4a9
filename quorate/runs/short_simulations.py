"""Simulates a program's first steps only to obtain their times and bytes; nothing is recorded or written."""

from __future__ import annotations

import time
from collections.abc import Mapping
from statistics import median
from typing import Any

from quorate.core.cluster import Cluster
from quorate.engines import Recorder
from quorate.engines.simulator.batching import Batching
from quorate.engines.trace import Trace
from quorate.runs.engines.simulator import adapt_to_membership, simulate_recipe
from quorate.runs.open_run import build_run_exchange
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import IntervalRecorder
from quorate.training.prepared import PreparedTask
from quorate.training.repeated_gradient import with_repeated_gradients
from quorate.training.sync_periods import Period
from quorate.training.training import Training
from quorate.training.trial_pass import isolate

_TIMED = 5  # steps by which a machine's speed is measured, after a first one


class ShortSimulations:
    """Runs short simulations of one recipe, for forecasts.

    Args:
        size: number of workers.
        trains: whether to compute all gradients, for programs whose communication depends on them.
    """

    def __init__(self, recipe: Recipe, size: int, training: PreparedTask, *, trains: bool = False) -> None:
        """Prepare short simulations; gradients are repeated unless `trains` or the program needs real ones."""
        self._recipe, self._size, self._cluster = recipe, size, recipe.cluster
        self._training = adapt_to_membership(recipe, size, training)
        self._exchange = build_run_exchange(recipe, size, training)
        plan, self._exact = recipe.plan(size), not trains
        if isinstance(training, Training) and not (trains or plan.exact or plan.by_columns or plan.divided):
            if self._cluster.seconds_per_sample == "measured":
                with training.gradient.isolate(training.initial()):
                    self._cluster = _cluster_with_measured_speed(recipe, training)
            self._training = with_repeated_gradients(self._training)  # type: ignore[arg-type]

    def run(
        self,
        steps: int,
        intervals: Mapping[str, int] | None = None,
        periods: Mapping[str, Period] | None = None,
        recorder: Recorder | None = None,
    ) -> Mapping[str, Any]:
        """Simulate the first `steps` steps, and return the summary of their trace.

        Args:
            intervals: intervals that override those of [record], at which some programs communicate.
            periods: periods that override the program's, by the names of its arguments.
            recorder: the recorder that receives the ranks' commits.
        """
        trace = Trace(self._size)
        tried = self._training.gradient.objective if isinstance(self._training, Training) else self._training.task.loss
        with isolate(tried):
            simulate_recipe(
                self._recipe,
                self._size,
                self._training,
                exchange=self._exchange,
                settings={"steps": steps, **(periods or {})},
                cluster=self._cluster,
                recorder=recorder or IntervalRecorder(self._recipe.record.model_copy(update=dict(intervals or {}))),
                trace=trace,
                batching=Batching(exact=self._exact),
            )
        return trace.summary()


def _cluster_with_measured_speed(recipe: Recipe, training: Training) -> Cluster:
    """Return the recipe's cluster with `seconds_per_sample` measured on this machine, for a gradient and an update."""
    batch = training.batch(0, 0, recipe.tables["program"].get("batch", 32))
    parameters, optimizer, taken = training.initial(), recipe.program.keywords.get("optimizer"), list[float]()
    update = None if optimizer is None else optimizer.update(training.layout)
    for _ in range(1 + _TIMED):
        began = time.perf_counter()
        _, gradient = training.gradient(parameters, batch)
        if update is not None:
            update(parameters.clone(), gradient, {})
        taken.append(time.perf_counter() - began)
    seconds = median(taken[1:]) * recipe.cluster.measured_factor / batch.size
    return recipe.cluster.model_copy(update={"seconds_per_sample": seconds})
