"""Speed of hand-written batched gradients, compared with `torch.func.vmap`.

Simulated clients train one epoch in batches of 10 with SGD, on one torch thread, and their updates are added up.
Contenders, in turn: what Quorate does (`quorate/engines/local_training`), `vmap` of `grad` over the clients, that
function compiled, and one client after another. The figure is the median over repeats of a peer's time divided by
Quorate's. At last, the results are compared.

Reading: 100 simulated clients (10 in the row with 600 examples) each train one epoch in batches of 10, on one thread.
Cells give Quorate's speed-up over `vmap` of `grad`, over training the clients one by one, and over `vmap` with
`torch.compile`, without the time to compile. The 2NN is an MLP of 784-200-200-10. Quorate keeps a hand-written pass
only where it is at least 1.5 times as fast as `vmap`; logistic regression is at that limit, and can fall just below it.
"""

from __future__ import annotations

import argparse
import shutil
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import cast

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap

from benchmarks.federations.federated_speed import build
from benchmarks.support.figures import figure, quartiles, run
from quorate.core.prng import Rand
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.federated.lazy_updates import UpdateSum
from quorate.federated.local import Local, LocalSettings, LocalWork, train
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

BATCH, LR, WORTH = 10, 0.1, 1.5
Stacked = dict[str, Tensor]


@dataclass(frozen=True)
class Case:
    """A model with inputs of `features` numbers, and the clients that train it on `examples` each."""

    title: str
    model: Callable[[], nn.Module]
    features: int
    clients: int
    examples: int


def mlp(*widths: int) -> nn.Module:
    """Make an MLP with ReLUs between its layers."""
    layers = [each for a, b in pairwise(widths) for each in (nn.Linear(a, b), nn.ReLU())]
    return nn.Sequential(*layers[:-1])


CASES = (
    Case("logistic regression, 64 features", lambda: mlp(64, 10), 64, 100, 100),
    Case("MLP of 64-64-10", lambda: mlp(64, 64, 10), 64, 100, 100),
    Case("2NN, 600 examples per client", lambda: build("2nn"), 784, 10, 600),
    Case("2NN, 20 examples per client", lambda: build("2nn"), 784, 100, 20),
)


def prepared(case: Case) -> tuple[Training, list[LocalWork]]:
    """Deal random examples to the clients, and plan their steps."""
    generator = torch.Generator().manual_seed(0)
    samples = case.clients * case.examples
    data = Data(
        torch.randn(samples, case.features, generator=generator), torch.randint(0, 10, (samples,), generator=generator)
    )
    made = Training(Task(case.model, nn.functional.cross_entropy, data, data), iid, case.clients, Rand(0))
    start, settings = made.initial(), LocalSettings(Optimizer("sgd", {"lr": LR}), 1, BATCH)
    sides = (
        Local(client, 0, case.clients, made.shards[client], settings, made.layout, start, made.rand)
        for client in range(case.clients)
    )
    return made, [side.work(start) for side in sides]


def total_of(start: Tensor, parameters: Iterable[Tensor]) -> Tensor:
    """Add up updates as a server does."""
    total, lazy = torch.zeros_like(start), UpdateSum()
    for each in parameters:
        update = start - each
        if not lazy.add_if_lazy(update, 1.0):
            total += update
    lazy.add_to(total)
    return total


def by_hand(made: Training, works: Sequence[LocalWork]) -> Tensor:
    """Train clients as simulations do."""
    trainer = CohortTrainer(made.gradient)
    results = trainer(works)
    assert not trainer.reasons, trainer.reasons
    return total_of(works[0].start, [each.parameters for each in results if not isinstance(each, Exception)])


def one_by_one(made: Training, works: Sequence[LocalWork]) -> Tensor:
    """Train one client after another."""
    return total_of(works[0].start, (train(made.gradient, made.layout, work).parameters for work in works))


class Vmapped:
    """Trains clients side by side by `vmap` of `grad`."""

    def __init__(self, case: Case, made: Training, compiled: bool) -> None:
        network = case.model()

        def loss(parameters: Stacked, x: Tensor, y: Tensor) -> Tensor:
            return nn.functional.cross_entropy(cast(Tensor, functional_call(network, parameters, (x,))), y)

        def step(parameters: Stacked, x: Tensor, y: Tensor) -> Stacked:
            slopes = vmap(grad(loss))(parameters, x, y)
            return {name: each - LR * slopes[name] for name, each in parameters.items()}

        self._made, self._few = made, max(1, (1 << 21) // made.layout.numel)
        self._step = torch.compile(step) if compiled else step

    def train(self, works: Sequence[LocalWork]) -> Tensor:
        """Train the clients, and add up their updates."""
        start, data = self._made.layout.views(works[0].start), self._made.gradient.data
        start = {name.removeprefix("model."): view for name, view in start.items()}
        results: list[Tensor] = []
        for first in range(0, len(works), self._few):
            some = works[first : first + self._few]
            stacked = {name: view.expand(len(some), *view.shape).clone() for name, view in start.items()}
            order = torch.stack([torch.cat(list(work.orders)) for work in some])
            for indices in order.split(BATCH, dim=1):
                stacked = self._step(stacked, data.x[indices], data.y[indices])
            results += torch.cat([each.flatten(1) for each in stacked.values()], dim=1).unbind()
        return total_of(works[0].start, results)


def compare(case: Case, repeats: int) -> None:
    """Time all contenders on a case, and compare their results."""
    made, works = prepared(case)
    vmapped = Vmapped(case, made, False)
    ways: dict[str, Callable[[], Tensor]] = {
        "Quorate": lambda: by_hand(made, works),
        "vmap": lambda: vmapped.train(works),
        "one by one": lambda: one_by_one(made, works),
    }
    if shutil.which("c++"):
        compiled = Vmapped(case, made, True)
        ways["vmap, compiled"] = lambda: compiled.train(works)
    results, first = dict[str, Tensor](), dict[str, float]()
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for name, way in ways.items():  # the first time, which compiles
        began = time.perf_counter()
        results[name] = way()
        first[name] = time.perf_counter() - began
    for _ in range(repeats):
        for name, way in ways.items():
            began = time.perf_counter()
            way()
            seconds[name].append(time.perf_counter() - began)
    for name, times in seconds.items():
        if name != "Quorate":
            low, middle, high = quartiles([peer / own for peer, own in zip(times, seconds["Quorate"], strict=True)])
            figure(
                f"{case.title}: seconds of {name} over Quorate's",
                middle,
                WORTH if name == "vmap" else None,
                quartiles=[low, high],
                ms={way: 1e3 * quartiles(each)[1] for way, each in seconds.items()},
                first_s=first[name],
                unit="x",
                table="model",
                row=case.title,
                column=f"speed-up over {name}",
            )
    exact = results["one by one"]
    furthest = max(float((each - exact).norm() / exact.norm()) for each in results.values())
    figure(f"{case.title}: largest distance between results", furthest, 1e-4, at_least=False)


def main() -> None:
    """Compare all cases."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="fewer repeats")
    options = parser.parse_args()
    torch.set_num_threads(1)
    if shutil.which("c++") is None:
        print("left out: torch.compile, which needs a C++ compiler", flush=True)
    for case in CASES:
        compare(case, 3 if options.quick else 9)


if __name__ == "__main__":
    run(main)
