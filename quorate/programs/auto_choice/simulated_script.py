"""Lets a recipe stand in for a script with `quorate.split_work`, so that `auto` can forecast that script.

`auto` and its programs run as they do for a real script. These classes take the place of the script's loop. They
compute the gradients and the updates with the rule's factors, keep the clock, and end the program at its `steps`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from math import nan
from typing import Any

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.node import Node
from quorate.core.precision import widen_dtype
from quorate.core.trees import Tree, branch, leaf
from quorate.programs.auto_choice.handover import LoopLikeTraining
from quorate.programs.auto_choice.portable_links import PortableLinks
from quorate.programs.scaling.clock import WorkClock, round_gain
from quorate.programs.scaling.optimizers import (
    find_direct_share,
    find_least_share,
    find_momentum,
    shorten_betas,
    spread_step,
)
from quorate.training.lr_schedules import LearningRate
from quorate.training.optimizer import Optimizer, _Factors
from quorate.training.outlook import Outlook
from quorate.training.rate_tolerance import Memory, Tolerance
from quorate.training.script import Data, Laggards, Nodes, Stream
from quorate.training.training import Training

CLOCK = "clock"
"""The key of the clock in the shared state, and the name of its metric."""


class _Ended(Exception):
    """Raised in place of a gradient, when the script would leave its loop."""


class _EqualRates:
    """The `Rates` of workers that have one schedule, so that only a flag travels with their rounds."""

    are_on_gpu = False
    largest = 1.0

    def write(self) -> Tensor:
        return torch.ones(1, dtype=torch.float64, device="cpu")

    def queue(self, device: torch.device, flag: bool) -> Tensor:
        return torch.tensor([1.0, flag], dtype=torch.float64, device="cpu")

    def compare(self, gathered: Sequence[Tensor], rank: int) -> None:
        pass

    compare_queued = compare


class SimulatedScript:
    """One worker's `Script`, which describes most members; it is also the `Optimizer` of the program.

    Args:
        steps: Those of one machine.
    """

    has_clock = True
    follows_stream = False
    is_uneven = False
    program_seconds = 0.0

    def __init__(
        self, training: Training, optimizer: Optimizer, learning_rate: LearningRate, steps: int, max_gain: float | None
    ) -> None:
        self._optimizer = optimizer
        self._learning_rate = learning_rate
        self._steps = steps
        self._update = optimizer.update(training.layout)
        self._response = optimizer._observe_steps(training.layout)
        self._direct_share = find_direct_share(self._response.newest_shares[0]) if not self._response.obstacle else 1.0
        self.clock = WorkClock()
        self.max_gain = max_gain
        self.undoes_merges = optimizer._tolerance.undoes_merges
        self.stream = Stream()
        self.laggards = Laggards(why_all_step="")
        self.data = Data(has_same_data=training.any_data)
        self.nodes = Nodes()
        self.rates = _EqualRates()
        self.outlook = Outlook()
        self.announce_exchange: Callable[..., None] = lambda *_: None
        self.average: Callable[[], Coroutine[Any, Any, None]] | None = None
        self.set_factors(1.0)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._optimizer, name)

    @property
    def _tolerance(self) -> Tolerance:
        return self._response.tolerance

    @property
    def _memory(self) -> Memory:
        return Memory(find_momentum(self._response.momentum, [self._direct_share]))

    @property
    def is_over(self) -> bool:
        """Whether the clock has reached its end."""
        return self.clock.time >= self._steps

    @property
    def largest_lr(self) -> float:
        """A number that is proportional to the present learning rate."""
        return self._scheduled * self._update._get_scheduled_rate(min(self.clock.time, self._steps - 1))

    @property
    def _scheduled(self) -> float:
        return self._learning_rate(min(self.clock.time, self._steps - 1), 1)

    def set_factors(self, boost: float, stretch: float = 1.0, *, adapts_rate: bool = False) -> None:
        """Multiply the learning rates of the next steps."""
        self.boost = boost
        self._stretch = stretch
        self._adapts_rate = adapts_rate

    def offer_average(self, average: Callable[[], Coroutine[Any, Any, None]], is_mean: bool = False) -> None:
        """Keep the function with which the run ends, if this is its last step."""
        self.average = average

    def report(self, text: str) -> None:
        """Print nothing, since a run shows the choices of its program itself."""

    def update(self, layout: Layout) -> _ScriptUpdate:
        """Return the step of the optimizer."""
        return _ScriptUpdate(self)

    def make_step(self, parameters: Tensor, gradient: Tensor, state: Tree) -> tuple[Tensor, Tree]:
        """Update parameters (d,) in place, as `quorate.loops.step.boost` does for a real script."""
        clock = self.clock
        update = self._update.at(clock.time)
        own = update.state_at_step(branch(state, "own"), clock.time)
        factor = self.boost * self._stretch
        adapt_betas = partial(shorten_betas, gain=1.0 if self._response.warms_up else clock.forgetting)
        if not self._adapts_rate or self._direct_share == 1:
            factors = _Factors(factor * self._scheduled, self.boost / clock.gain, adapt_betas)
            parameters, own = update._apply(parameters, gradient, own, factors)
            return parameters, {"own": own}
        weights = parameters[: update.layout.parameters.numel]
        before = weights.clone()
        waiting = (
            leaf(state, "waiting") if "waiting" in state else torch.zeros_like(before, dtype=widen_dtype(before.dtype))
        )
        parameters, own = update._apply(parameters, gradient, own, _Factors(self._scheduled, 1.0, adapt_betas))
        spread_step(weights, before, waiting, max(self._direct_share, find_least_share(self.boost)), factor)
        return parameters, {"own": own, "waiting": waiting}

    def begin_step(self, rank: int) -> None:
        """Take the gain of a step, and leave it to the others if they have finished it."""
        self.average = None
        self.clock.gain = round_gain(self.boost) if self._adapts_rate else 1.0
        self.laggards.sits_out = rank in self.laggards.followers and self.laggards.is_behind()

    def end_step(self) -> None:
        """Count a step, and skip those that it has saved; a script always runs its last iteration."""
        clock = self.clock
        clock.count_step()
        clock.skip(max(0, min(int(clock.credit), self._steps - 1 - clock.time)), most_credit=1.0)


class _ScriptUpdate:
    """Stands in for an `Update`; like a script, it takes its factors from `set_factors`."""

    def __init__(self, script: SimulatedScript) -> None:
        self._script = script

    def at(self, step: int) -> _ScriptUpdate:
        return self

    def __call__(self, parameters: Tensor, gradient: Tensor, state: Tree, *_: float) -> tuple[Tensor, Tree]:
        if self._script.laggards.sits_out:
            return parameters, state
        return self._script.make_step(parameters, gradient, state)


class _ScriptTraining(LoopLikeTraining):
    def __init__(self, training: Training, script: SimulatedScript) -> None:
        super().__init__(training)
        self.script = script


class _ScriptNode:
    """A node that computes gradients as the script's loop would, and stores its clock."""

    def __init__(self, node: Node, training: Training, script: SimulatedScript) -> None:
        self._node = node
        self._training = training
        self._script = script
        self._done = 0
        self.parameters = training.initial()
        """Those of the last commit."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    def compute(self, function: Callable[..., Any], *args: Any, samples: float = 0, donate: bool = False) -> Any:
        if function == self._training.gradient and not args[1].is_trial:
            return self._compute_gradient(*args, samples=samples)
        return self._node.compute(function, *args, samples=samples, donate=donate)

    async def _compute_gradient(self, parameters: Tensor, *args: Any, samples: float) -> tuple[float, Tensor]:
        script = self._script
        if script.is_over:
            if script.average is not None:
                await script.average()
            raise _Ended
        script.begin_step(self._node.rank)
        if script.laggards.sits_out:
            return nan, torch.zeros_like(parameters)
        return await self._node.compute(self._training.gradient, parameters, *args, samples=samples)

    def restore(self, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        self._done, shared, own = self._node.restore(shared, own)
        self.parameters = leaf(own, "parameters")
        if CLOCK in shared:
            clock = self._script.clock
            time, clock.credit, updates, clock.surplus = leaf(shared, CLOCK).tolist()
            clock.time = int(time)
            clock.updates = int(updates)
        return self._done, {name: each for name, each in shared.items() if name != CLOCK}, own

    def commit(
        self, step: int, loss: float, shared: Tree, own: Tree, metrics: Mapping[str, float] | None = None
    ) -> None:
        self.parameters = leaf(own, "parameters")
        if step == self._done:  # the last average commits a step again
            return
        self._done = step
        self._script.end_step()
        clock = self._script.clock
        stored = torch.tensor(
            [clock.time, clock.credit, clock.updates, clock.surplus], dtype=torch.float64, device="cpu"
        )
        self._node.commit(step, loss, {**shared, CLOCK: stored}, own, {CLOCK: clock.time})


async def run_script(
    program: Callable[..., Awaitable[Tensor]], node: Node, training: Training, script: SimulatedScript
) -> Tensor:
    """Run a program, which takes a node and a training, until the script's clock ends; return the parameters (d,)."""
    links: Any = node if hasattr(node, "_open_queues") else PortableLinks(node)
    script_node = _ScriptNode(links, training, script)
    try:
        parameters = await program(script_node, _ScriptTraining(training, script))
    except _Ended:
        parameters = script_node.parameters
    if isinstance(links, PortableLinks):
        await links.close()
    return parameters
