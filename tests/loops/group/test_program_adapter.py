from __future__ import annotations

import torch

from quorate.engines.processes.coroutines import drive
from tests.loops.group.ranks import make_program, run_workers


def test_a_new_program_begins_without_the_factors_and_followers_of_the_last():
    def script(worker):
        with worker.open(make_program()):
            training = worker.training
            training.set_factors(2.0, 3.0, adapts_rate=True)
            training.laggards.followers = {1: 0.5}
            assert (*training.factors,) == (2, 3, True)
            training.begin(training.layout, training.initial())
            assert (*training.factors, training.laggards.followers) == (
                1,
                1,
                False,
                {},
            )

    run_workers(script, 1)


def test_a_program_can_average_the_optimizers():
    def script(worker):
        (group,) = worker.optimizer.param_groups
        group.update(betas=(0.5, 0.75), distance=4 + worker.rank)
        with worker.open(make_program()):
            worker.step()
            drive(worker.training.average_optimizer(worker.node))
            worker.training.optimizers._written.add("distance")
            drive(worker.training.average_optimizer(worker.node))
        state = worker.optimizer.state[worker.model.x]
        return state["exp_avg"].item(), state["exp_avg_sq"].item(), group["distance"]

    # The gradients are -1 and -3.
    assert run_workers(script, optimizer=torch.optim.Adam) == [(0.5 * -2, 0.25 * 5, 4)] * 2
