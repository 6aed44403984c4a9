"""What a step with averaged gradients is worth, and the learning rate that earns it.

Each worker follows a sample of its gradient's entries with Adam's or SGD's running means, as if it stepped alone.
The agreement of these steps then sets the gain, as that of real local steps does in a stream.
"""

from __future__ import annotations

import random
from math import sqrt

import torch
from torch import Tensor

from quorate.exchange.encoding.top_k import _prime_up_to
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.replicas import Replicas
from quorate.loops.script._boost import RateFactors
from quorate.programs._scaling import rule
from quorate.programs._scaling.lateness import Effort
from quorate.programs._scaling.measure import Measured
from quorate.training._step_response import StepResponse

_SAMPLED = 2048  # entries, at least
_MOMENTUM, _SQUARES = 0.9, 0.99  # the same window for all optimizers


class GradientGain:
    """Measures the gain of one optimizer; all workers must call `measure` after each exchange."""

    def __init__(self, loop: OptimizerLoop, replicas: Replicas, response: StepResponse) -> None:
        self._loop = loop
        self._replicas = replicas
        self._normalises = response.normalises
        self._state = rule.State()
        self._conditions = rule.Conditions(efforts=(Effort(),) * replicas.node.size, max_gain=loop.training.max_gain)
        self._own: Tensor | None = None
        self._moments = torch.zeros(2, 0, device="cpu")
        self._difference = torch.zeros(0, device="cpu")
        self._signs = random.Random(0)
        self._steps = 0

    def sample(self) -> None:
        """Copy a sample of this worker's gradients, before they are exchanged."""
        self._own = self._take_sample()

    def _take_sample(self) -> Tensor:
        entries = self._loop.layout.parameters.numel
        return self._loop._gradients.sample(_prime_up_to(entries // _SAMPLED), entries).real.float()

    def measure(self) -> None:
        """Compare the workers' samples."""
        gradient = self._remove_skew()
        if self._moments.shape[1] != len(gradient):
            self._moments = gradient.new_zeros(2, len(gradient))
        self._steps += 1
        mean, squares = self._moments
        mean.lerp_(gradient, 1 - _MOMENTUM)
        squares.lerp_(gradient.square(), max(1 - _SQUARES, 1 / self._steps))
        step = (mean / squares.sqrt()).nan_to_num_(0.0, 0.0, 0.0) if self._normalises else mean
        length = torch.linalg.vector_norm(step)
        node = self._replicas.node
        own = torch.cat([(step / length).nan_to_num_(0.0, 0.0, 0.0), length[None]])
        total = node.all_reduce(own, 1 / node.size).wait().cpu().double()
        agreement = float(total[:-1].square().sum().clamp(1 / node.size, 1.0))
        # The rule expects the squared length of changes that were made with its factors.
        decision = rule.decide(self._state, self._conditions)
        square = (float(total[-1]) * decision.boost * decision.stretch) ** 2
        agreements, squares_of_shards = zip(*self._loop.training.gather_shards([agreement, square]), strict=True)
        measured = Measured.join(agreements, squares_of_shards)
        self._state = rule.update(self._state, self._conditions, 0, measured, 1.0)
        self._conditions = self._conditions._replace(steps=self._steps)

    def _remove_skew(self) -> Tensor:
        """Return a gradient with this worker's noise, but without the lasting difference that its data cause."""
        assert self._own is not None
        both = torch.stack([self._own, self._take_sample()])
        own, mean = torch.where(both.isfinite().all(), both, 0.0).unbind()  # a `GradScaler` skips such a step
        before, self._difference = self._difference, own - mean
        if before.shape != own.shape:
            return own
        sign = self._signs.choice((-1, 1))  # or successive ones would cancel in the momentum
        return mean.add(self._difference - before, alpha=sign / sqrt(2))

    def apply(self, factors: RateFactors) -> RateFactors:
        """Return the factors of the next update."""
        boost, gain = rule.decide_for_gradients(self._state, self._conditions, self._normalises)
        return factors._replace(boost=boost, gain=gain)
