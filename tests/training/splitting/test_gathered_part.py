from __future__ import annotations

import torch

from quorate.core.prng import Rand
from quorate.tasks.partitions.iid import iid
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.splitting.gathered_part import GatheredPart
from tests.programs.pipelines import transformer
from tests.tiny import randn


def test_a_backward_pass_uses_no_parameters_that_the_forward_pass_left():
    training = DividedTraining(transformer(), iid, 1, Rand(0))
    part = GatheredPart(training, 1, ["blocks.0"], 5, training.build(["blocks.0"]))
    parameters, batch = part.take_initial(), training.batch(0, 0, 4)
    found = []
    for overwritten in (False, True):
        gathered = parameters.clone()
        done = part.forward(gathered, {}, randn(4, 5, 8), None, batch)
        if overwritten:
            gathered.fill_(torch.nan)
        by_input, gradient, _ = part.backward(done, parameters.clone(), {}, randn(4, 5, 8, seed=1), {}, batch)
        found.append((by_input, gradient))
    assert all(torch.equal(one, other) for one, other in zip(*found, strict=True))
    assert found[0][1].count_nonzero() > len(parameters) / 2
