"""A volunteer that sends nonsense: `quorate volunteer join` with forged gradients.

    forging_volunteer.py HONEST ADDRESS [options of `quorate volunteer join`]

It computes its first HONEST replies on each connection as it should, and later replies with a gradient that points
away from the minimum, or, if HONEST is 0, with random numbers.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping

import torch
from torch import Tensor

from quorate.cli.commands import main
from quorate.core.trees import Tree
from quorate.federated.algorithms import Outcome, Work
from quorate.federated.local import Local
from quorate.federated.sample_gradient import SampleGradient

_HONEST = int(sys.argv.pop(1))
_compute, _replies = SampleGradient.client, Counter[int]()


def _forge(self: SampleGradient, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
    outcome = yield from _compute(self, memory, given, local)
    _replies[local.client] += 1
    if _replies[local.client] <= _HONEST:
        return outcome
    gradient = outcome.updates["update"]
    forged = -10 * gradient if _HONEST else torch.randn(gradient.shape)
    return Outcome(outcome.memory, {"update": forged}, outcome.numbers)


if __name__ == "__main__":
    SampleGradient.client = _forge  # type: ignore[method-assign]
    sys.argv[1:1] = ["volunteer", "join"]
    main()
