"""Evaluates a script's closure before the update, for a transport that needs the gradients first."""

from __future__ import annotations

from typing import Any

import torch
from torch.optim import Optimizer

from quorate.core.errors import QuorateError
from quorate.loops.script.checksums import compute_checksum
from quorate.loops.script.sharding import get_local
from quorate.loops.step.hooks import Closure


class EarlyClosures:
    """The closures of one optimizer's steps.

    The optimizer may call a closure again as long as it has changed neither weights nor gradients, since that would
    only compute the same gradients. Comparing them takes a pass over both, so it ends after a step with a single call.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._may_repeat = True

    def evaluate(self, closure: Closure) -> Closure:
        """Compute the gradients now, and return a closure that only gives the loss."""
        with torch.enable_grad():
            loss = closure()
        calls = 0
        checksum = None

        def get_loss() -> Any:
            nonlocal calls, checksum
            calls += 1
            if calls == 1 and self._may_repeat:
                checksum = self._compute_checksum()
            if calls > 1 and checksum != self._compute_checksum():
                raise QuorateError(
                    "the optimizer computes several gradients in a step, which workers can't exchange",
                    "use one that calls its closure once, such as SGD or Adam",
                )
            self._may_repeat = calls > 1
            return loss

        return get_loss

    def _compute_checksum(self) -> int:
        parameters = [each for group in self._optimizer.param_groups for each in group["params"]]
        gradients = [each.grad for each in parameters if each.grad is not None]
        return compute_checksum(get_local(each) for each in [*parameters, *gradients])
