"""What a step with averaged gradients is worth, and the learning rate that earns it.

Each worker follows a sample of its gradient's entries with the optimizer's running means, as if it stepped alone.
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
from quorate.programs._local_steps.step_lengths import Effort, Measured, RateControl

_SAMPLED = 2048  # entries, at least
_MOMENTUM, _SQUARES = 0.9, 0.99
# Of a stream's gain. Averaged gradients have no lookahead, and need a slower clock.
# Adam divides by a shorter gradient, which lengthens its steps already.
_GAIN_POWER, _RATE_POWER = 0.8, 0.4


class GradientGain:
    """Measures the gain of one optimizer; all workers must call `measure` after each exchange."""

    def __init__(self, loop: OptimizerLoop, replicas: Replicas) -> None:
        self._loop = loop
        self._replicas = replicas
        self._control = RateControl()
        self._control.efforts = [Effort()] * replicas.node.size
        self._control.has_fixed_length = loop.training._tolerance.has_fixed_length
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
        # The control expects the squared length of changes that were made with its factors.
        square = (float(total[-1]) * self._control.boost * self._control.stretch) ** 2
        self._control.add_round(0, Measured.add_up([total.new_tensor([agreement * square, square])]), 1.0)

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

    @property
    def _normalises(self) -> bool:
        """Whether the optimizer divides by the size of the gradients; of those whose rate adapts, only SGD does not."""
        return not isinstance(self._loop.optimizer, torch.optim.SGD)

    def apply(self, factors: RateFactors) -> RateFactors:
        """Return the factors of the next update."""
        streamed = max(1.0, self._control.boost)
        gain = streamed**_GAIN_POWER
        return factors._replace(boost=streamed**_RATE_POWER if self._normalises else gain, gain=gain)
