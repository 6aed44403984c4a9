"""What a step with averaged gradients is worth, and the learning rate that earns it.

Each worker follows a sample of its gradient's entries with the optimizer's running means, as if it stepped alone.
The agreement of these steps then sets the gain, as that of real local steps does in a stream.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.exchange.encoding.top_k import _prime_up_to
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.replicas import Replicas
from quorate.loops.script._boost import RateFactors
from quorate.programs._local_steps.step_lengths import RateControl

_SAMPLED = 2048  # entries, at least
_MOMENTUM, _SQUARES = 0.9, 0.99
_LONGEST_MEMORY = 1000  # steps


class GradientGain:
    """Measures the gain of one optimizer; all workers must call `measure` after each exchange."""

    def __init__(self, loop: OptimizerLoop, replicas: Replicas) -> None:
        self._loop = loop
        self._replicas = replicas
        self._control = RateControl()
        self._control.has_clock = True
        self._control.has_fixed_length = loop.training._tolerance.has_fixed_length
        self._own: Tensor | None = None
        self._moments = torch.zeros(2, 0, device="cpu")
        self._steps = 0
        self._shrinkage = 1.0  # the squared length of the mean gradient over that of a worker's

    def sample(self) -> None:
        """Copy a sample of this worker's gradients, before they are exchanged."""
        entries = self._loop.layout.parameters.numel
        self._own = self._loop._gradients.sample(_prime_up_to(entries // _SAMPLED), entries).real.float()

    def measure(self) -> None:
        """Compare the workers' samples."""
        assert self._own is not None
        gradient = torch.where(self._own.isfinite().all(), self._own, 0.0)  # a `GradScaler` skips such a step
        if self._moments.shape[1] != len(gradient):
            self._moments = gradient.new_zeros(2, len(gradient))
        self._steps += 1
        mean, squares = self._moments
        mean.lerp_(gradient, 1 - _MOMENTUM)
        squares.lerp_(gradient.square(), max(1 - _SQUARES, 1 / self._steps))
        rows = torch.stack([mean, gradient])
        if self._normalises:
            rows = (rows / squares.sqrt()).nan_to_num_(0.0, 0.0, 0.0)
        lengths = torch.linalg.vector_norm(rows, dim=1, keepdim=True)
        node = self._replicas.node
        own = torch.cat([(rows / lengths).nan_to_num_(0.0, 0.0, 0.0), lengths], dim=1)
        total = node.all_reduce(own.flatten(), 1 / node.size).wait().view(2, -1).cpu().double()
        agreement, shrinkage = total[:, :-1].square().sum(1).clamp(1 / node.size, 1.0).tolist()
        if not total[1, -1] > 0:
            return
        self._shrinkage += (shrinkage - self._shrinkage) * max(1 / self._steps, self._find_forgetting())
        weight = (float(total[0, -1]) * self._control.boost * self._control.stretch) ** 2
        self._control.add(0, [total.new_tensor([agreement * weight, weight])], 1.0)

    @property
    def _normalises(self) -> bool:
        """Whether the optimizer divides by the size of the gradients; of those whose rate adapts, only SGD does not."""
        return not isinstance(self._loop.optimizer, torch.optim.SGD)

    def _find_forgetting(self) -> float:
        """Return the share of a step in the optimizer's mean of squares."""
        group = self._loop.optimizer.param_groups[0]
        return max(1 / _LONGEST_MEMORY, 1 - float(group.get("betas", (0, group.get("alpha", 0.9)))[1]))

    def apply(self, factors: RateFactors) -> RateFactors:
        """Return the factors of the next update. Adam divides by a shorter gradient now, which is part of the gain."""
        gain = max(1.0, self._control.boost)
        boost = gain * self._shrinkage**0.5 if self._normalises else gain
        return factors._replace(boost=boost, gain=gain)
