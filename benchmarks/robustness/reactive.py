"""Cost of checking gradients by recomputation (`reactive_sgd`), compared with a repetition code.

15 simulated workers, the digits, 200 steps. Counted are the gradients that workers compute for each batch, and the
bytes that they send, relative to plain SGD, whose gradients are summed on their way. Byzantine workers flip the sign of
their gradients from the first step on. `--quick` does 60 steps with one of them.

Reading: Gradients computed and bytes sent by 15 workers, relative to plain SGD; s is the number of Byzantine workers
tolerated. `repetition` always computes each gradient 2s + 1 times. `reactive_sgd` has s other workers check it, in
every step or in a tenth of them (`check = 0.1`). Once it has found and excluded s attackers, it needs no more checks,
so it computes less under attack. It sends each gradient to all workers, so it suits gradients that take longer to
compute than to send.
"""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

import torch

from benchmarks.support.figures import figure, run
from quorate.attacks import Adversary
from quorate.attacks.sign_flip import SignFlip
from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.programs.coded_sgd import coded_sgd
from quorate.programs.reactive_sgd import reactive_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks.digits import digits
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

WORKERS, BATCH, RAND = 15, 16, Rand(0)


def measured(program: Any, steps: int, byzantine: int) -> tuple[float, float, float]:
    """Return gradients computed for each batch, bytes sent in a step, and the test accuracy."""
    training = Training(digits(), iid, WORKERS, RAND)
    adversary = Adversary(SignFlip(), RAND, byzantine, tuple(range(1, 3 * byzantine, 3))) if byzantine else None
    simulator = Simulator(WORKERS, Cluster(seconds_per_sample=1.0), rand=RAND)
    optimizer = Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})
    made = {"training": training, "exchange": Exchange(adversary=adversary), "optimizer": optimizer}
    parameters = simulator.run(partial(program, **made, steps=steps, batch=BATCH))[0]
    taken = sum(simulator.trace.computing_seconds) / (WORKERS * BATCH * steps)
    return taken, simulator.trace.bytes / steps, training.evaluate(parameters)["accuracy"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    steps = 60 if options.quick else options.steps
    torch.set_num_threads(1)
    _, plain, _ = measured(synchronous_sgd, steps, 0)
    rows: list[tuple[str, int, Any]] = [("plain SGD", 1, synchronous_sgd)]
    for s in (1,) if options.quick else (1, 2):
        rows += [
            (f"`repetition`, s = {s}", s, partial(coded_sgd, code=Repetition(s))),
            (f"`reactive_sgd`, s = {s}, each step checked", s, partial(reactive_sgd, s=s)),
            (f"`reactive_sgd`, s = {s}, `check = 0.1`", s, partial(reactive_sgd, s=s, check=0.1)),
        ]
    for name, s, program in rows:
        free, sent, _ = measured(program, steps, 0)
        attacked, _, accuracy = measured(program, steps, s)
        place = {"table": "method", "row": name}
        figure(f"{name}: gradients for each batch", free, column="gradients, no attack", **place)
        column = "gradients, s workers attack"
        figure(f"{name}: gradients under attack", attacked, column=column, accuracy=accuracy, **place)
        figure(f"{name}: bytes over plain SGD's", sent / plain, unit="x", column="bytes", **place)


if __name__ == "__main__":
    run(main)
