"""The example's plain loop is written from the rule's equations, and must give the product's factors."""

from __future__ import annotations

import runpy
from functools import partial
from pathlib import Path

import pytest
import torch

from quorate.core.prng import Rand
from quorate.exchange.exchange import Exchange
from quorate.programs.auto_choice.simulated_script import SimulatedScript, run_script
from quorate.programs.streaming_sgd import streaming_sgd
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training
from tests.tiny import simulate

FILE = Path(__file__).parent.parent / "examples" / "clock" / "plain_loop.py"
EXAMPLE = runpy.run_path(str(FILE))
WORKERS, STEPS, BATCH, LR = 4, 120, 4, 0.01


def make_training():
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(800, 64, generator=generator)
    data = Data(x, x[:, :8].sum(1, keepdim=True) + torch.randn(800, 1, generator=generator))
    task = Task(partial(torch.nn.Linear, 64, 1, bias=False), torch.nn.functional.mse_loss, data, data)
    return Training(task, iid, WORKERS, Rand(0))


@pytest.mark.integration
def test_the_plain_loop_has_the_factors_of_the_product():
    training = make_training()
    factors = []

    class Noting(SimulatedScript):
        def begin_step(self, rank):
            super().begin_step(rank)
            if rank == 0:
                factors.append((self.boost, self._stretch))

    def run(node):
        script = Noting(training, Optimizer("sgd", {"lr": LR}), constant, STEPS, None)
        settings = {"optimizer": script, "steps": STEPS, "batch": BATCH, "fragments": 2, "adaptive_rate": True}
        return run_script(partial(streaming_sgd, exchange=Exchange(), **settings), node, training, script)

    simulate(run, WORKERS)

    def find_gradient(worker, step, weights):
        rows = training.batch(worker, step, BATCH).indices
        x, y = training.train.x[rows], training.train.y[rows, 0]
        return 2 * x.T @ (x @ weights - y) / BATCH

    expected = list(EXAMPLE["train"](training.initial().clone(), find_gradient, WORKERS, STEPS, LR))
    assert abs(len(factors) - len(expected)) <= 1  # a script always runs its last iteration
    assert expected[-1][1] > 2
    for found, (_, gain, stretch) in zip(factors, expected, strict=False):
        assert found == pytest.approx((gain, stretch), rel=1e-4)


@pytest.mark.integration
def test_the_example_is_short_and_ends_sooner_with_as_good_a_model(capsys):
    with torch.random.fork_rng():
        EXAMPLE["main"]()
    alone, many = (line.split() for line in capsys.readouterr().out.splitlines()[-2:])
    assert int(many[2]) < int(alone[2]) / 2.5
    assert float(many[-1]) < float(alone[-1])
    assert len(FILE.read_text().splitlines()) <= 80
