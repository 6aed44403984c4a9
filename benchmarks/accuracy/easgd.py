"""Training loss of elastic averaging (EASGD) as the averaging period grows.

Training loss of the model that each program returns, after equal numbers of samples: EASGD and EAMSGD (Nesterov 0.9;
the source has 0.99), both asynchronous, against local SGD (synchronous averages) and asynchronous SGD (Downpour), for
periods tau of 1, 4, 16 and 64 steps and 4, 8 and 16 workers, on the simulator, whose workers' speeds vary. The learning
rate is the best of a few for each program and number of workers at tau = 1, and then kept, as one would; a loss above
that of the initial parameters, or none, counts as diverged. The stability border is tried, too: beta above 1.

Digits without a data folder and with `--quick`, else MNIST.

Reading: Each cell is the final training loss of an MLP after the same number of samples. Workers take tau local steps
between two averagings. EASGD pulls each worker towards a shared model, EAMSGD adds momentum, and Downpour is
asynchronous SGD with a parameter server. Elastic averaging is stable at periods where Downpour diverges. Local SGD,
which averages all workers at once, reaches a lower loss at long periods.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.figures import data_folder, figure, run
from quorate.core.cluster import Cluster
from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.engines.simulator.batching import Batching
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs.downpour import downpour
from quorate.programs.easgd import easgd
from quorate.programs.local_sgd import local_sgd
from quorate.tasks import Task
from quorate.tasks.digits import digits
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from quorate.training.training import Training

WITHOUT_BARRIERS = {"barrier": 1 << 30}
PERIODS, WORKERS, RATES = (1, 4, 16, 64), (4, 8, 16), (0.4, 0.1, 0.025)
PROGRAMS: dict[str, tuple[Callable[..., Any], dict[str, Any], dict[str, Any]]] = {
    "EASGD": (easgd, {"asynchronous": True, **WITHOUT_BARRIERS}, {}),
    "EAMSGD": (easgd, {"asynchronous": True, **WITHOUT_BARRIERS}, {"momentum": 0.9, "nesterov": True}),
    "local SGD": (local_sgd, {}, {}),
    "Downpour": (downpour, WITHOUT_BARRIERS, {}),
}
CLUSTER = Cluster(
    seconds_per_sample={"name": "lognormal", "median": 1e-4, "sigma": 0.5, "drawn": "step"},  # type: ignore[arg-type]
    uplink=125e6,
    downlink=125e6,
    latency=5e-5,
)
BATCH = 16


def loss_after(task: Task, name: str, size: int, tau: int, rate: float, samples: int, seed: int, **more: Any) -> float:
    """Return the loss on all training data of what a program returns; inf if it did not get to its end."""
    program, settings, momentum = PROGRAMS[name]
    training = Training(task, iid, size, Rand(seed))
    bound = partial(
        program,
        training=training,
        exchange=Exchange(),
        optimizer=Optimizer("sgd", {"lr": rate, **momentum}),
        period=partial(every, tau=tau),
        steps=samples // (size * BATCH),
        batch=BATCH,
        **settings,
        **more,
    )
    try:
        parameters = Simulator(size, CLUSTER, rand=training.rand, batching=Batching(exact=False)).run(bound)[0]
    except QuorateError:
        return math.inf
    return full_loss(training, parameters)


def full_loss(training: Training, parameters: torch.Tensor) -> float:
    """Return the loss on all training data."""
    training.gradient.adopt(parameters.clone())
    with torch.no_grad():
        value = float(training.gradient.objective(training.train.x, training.train.y))
    return value if math.isfinite(value) else math.inf


def main() -> None:
    """Record the losses of all programs, periods and numbers of workers."""
    args = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    args.add_argument("--quick", action="store_true", help="digits, fewer samples, 16 workers, two periods")
    args.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    args.add_argument("--samples", type=int, help="default: 262,144, or 32,768 with --quick")
    options = args.parse_args()
    torch.set_num_threads(1)
    real = options.data is not None and not options.quick
    task, named = (mnist(data=options.data), "MNIST") if real else (digits(), "digits")
    samples = options.samples or (32_768 if options.quick else 262_144)
    start = Training(task, iid, 1, Rand(0))
    initial = full_loss(start, start.initial())
    sizes, periods, rates = ((16,), (1, 16), RATES[:2]) if options.quick else (WORKERS, PERIODS, RATES)
    for size in sizes:
        for name in PROGRAMS:
            best = partial(loss_after, task, name, size, 1, samples=samples, seed=0)
            chosen = min(rates, key=lambda rate, best=best: best(rate=rate))
            for tau in periods:
                loss = loss_after(task, name, size, tau, chosen, samples, 1)
                figure(
                    f"{name}, {size} workers, tau = {tau}: training loss",
                    _trained(loss, initial),
                    learning_rate=chosen,
                    samples=samples,
                    table=f"{named}, {size} workers",
                    row=name if size == sizes[-1] else "",
                    column=f"tau = {tau}",
                    text="" if loss < initial else "diverged",
                )
    for beta in () if options.quick else (0.9, 1.5, 3.0, 6.0):
        loss = loss_after(task, "EASGD", 4, 1, 0.1, samples, 1, beta=beta)
        figure(f"EASGD, 4 workers, tau = 1, lr 0.1, beta = {beta}: training loss", _trained(loss, initial))


def _trained(loss: float, initial: float) -> float | None:
    """Return the loss, None if the run diverged."""
    return loss if loss < initial else None


if __name__ == "__main__":
    run(main)
