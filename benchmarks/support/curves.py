"""Simulates a program on a described cluster, and evaluates its model at regular steps."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from quorate.core.cluster import Cluster
from quorate.core.state_names import copy_codec_state
from quorate.core.trees import Tree, branch
from quorate.engines import NullRecorder
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs._auto.ways import CHOICE, Way
from quorate.runs.recorder import committed_parameters
from quorate.runs.returned_model import model_at_step
from quorate.training.training import Training


class Curve(NullRecorder):
    """Evaluates the model that a run would return after every few steps.

    Args:
        every: steps between two evaluations.
        first: the step before which nothing is evaluated.
    """

    def __init__(self, program: Callable[..., Any], training: Training, every: int, first: int = 0) -> None:
        self._training, self._every, self._first = training, every, first
        self._model = model_at_step(program, training, Exchange())
        self._commits: dict[int, dict[int, tuple[float, Tree, Tree]]] = {}
        self._way: Way | None = None
        self.points: list[tuple[float, dict[str, float]]] = []
        """The simulated seconds and the metrics of each evaluation."""
        self.ways: list[tuple[int, str]] = []
        """The steps at which `auto` has changed its way, and the new ways."""

    def evaluates(self, step: int) -> bool:
        return step % self._every == 0 and step >= self._first

    def commit(self, rank: int, step: int, now: float, loss: float, shared: Any, own: Any, metrics: Any = None) -> None:
        if rank == 0 and CHOICE in shared:
            before, self._way = self._way, Way.from_state(branch(shared, CHOICE))
            if before is None or self._way.should_report_after(before):
                self.ways.append((step, str(self._way)))
        if not self.evaluates(step):
            return
        commits = self._commits.setdefault(step, {})
        commits[rank] = now, copy_codec_state(shared), copy_codec_state(own)
        if len(commits) == self._training.size:
            now, shared, own = self._commits.pop(step)[0]
            states = {rank: state for rank, (_, _, state) in commits.items()}
            parameters = committed_parameters(shared, own) if self._model is None else self._model(step, shared, states)
            assert parameters is not None
            self.points.append((now, self._training.evaluate(parameters)))


def simulate(
    program: Callable[..., Any],
    training: Training,
    cluster: Cluster,
    every: int,
    first: int = 0,
    exchange: Exchange | None = None,
) -> Curve:
    """Run a program whose settings are filled in, and return its curve; see `Curve`."""
    curve = Curve(program, training, every, first)
    Simulator(training.size, cluster, recorder=curve).run(
        partial(program, training=training, exchange=exchange or Exchange())
    )
    return curve
