"""Speed-up of redundancy codes (DRACO) over the geometric median under attack.

DRACO's comparison: MNIST, a fully connected network of a million parameters and LeNet, 45 workers, 720 samples a step.
1, 3 or 5 workers, other ones in every step, send -100 in every entry, or -100 times their gradients. The time to 80,
85 and 88 % test accuracy is that of a simulated cluster with links of 1 Gbit/s, `clusters/draco.toml`, with the
measured seconds of a sample, and of encoding, decoding and aggregation, each on one thread.

`repetition` has groups of the least size that withstands all attackers in one group and divides 45: 3, 9 and 15. Under
a code, the parameters are those of a run without an attack. So that run is done once, as one worker with all samples of
a step, and the attacked ones are compared with it for two steps. In DRACO's experiments, one server gathered float64
gradients, and their network ended in a sigmoid. The paper's median is timed as in `layer_median.py`, on attacked
gradients; its steps are counted with our solver, which finds the same points.

`--minutes` ends it in time; cheap settings come first. `--quick` trains a smaller network to 80 %.

Reading: Forty-five workers train on MNIST, and five of them attack. The speed-up is the geometric median's time to 88 %
accuracy, divided by the code's. The times are simulated, from links of 1 Gbit/s and measured CPU times.

Most of the gain comes from Quorate's protocol, and not from the codes. For the median, every worker gathers all
gradients. The codes instead vote by digests or decode slices in committees, and so send far fewer bytes. With `digests
= false`, every worker gathers all messages, too, and the cyclic code is slower than the median.

The [table of claims](accuracy.md#does-quorate-reproduce-published-results) compares with the paper's slower median,
which works layer by layer in float64.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.robustness.combining import combining_seconds, seconds
from benchmarks.robustness.layer_median import aggregate_layers, iterate_weiszfeld
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.paths import ROOT
from quorate.attacks import Adversary
from quorate.attacks.constant import Constant
from quorate.attacks.reversed_gradient import ReversedGradient
from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.engines import NullRecorder
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.aggregators.geometric_median import geometric_median
from quorate.exchange.aggregators.median import median
from quorate.exchange.aggregators.multi_krum import multi_krum
from quorate.exchange.aggregators.trimmed_mean import trimmed_mean
from quorate.exchange.exchange import Exchange
from quorate.exchange.redundancy_codes.cyclic import Cyclic
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.programs.coded_sgd import coded_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.runs.recipe.cluster_file import load_cluster
from quorate.tasks import Task
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

WORKERS, BATCH, RAND = 45, 16, Rand(428)
MARKS = (0.80, 0.85, 0.88)  # up to the highest that all rules reach
MODELS = {"fc": "fully connected", "lenet": "LeNet", "2nn": "2NN"}
ATTACKS = {"constant": Constant(-100.0), "reversed": ReversedGradient(100.0)}
RULES: dict[str, Any] = {"multi_krum": multi_krum, "trimmed_mean": trimmed_mean, "median": median}
GROUPS = {1: 1, 3: 4, 5: 7}  # Byzantine workers that a group of `repetition` withstands, for so many in all
BASELINES = {"geometric_median": "our median", "paper": "the paper's median"}
CYCLIC = {
    "`cyclic`": ("complex", True),
    "`cyclic`, real numbers": ("real", True),
    "`cyclic`, `digests = false`": ("complex", False),
}
GOAL = 1.5  # the speed-up of `cyclic` over our median


class Enough(Exception):
    """The last accuracy is reached, or the time is up."""


class Marks(NullRecorder):
    """Records the step in which each accuracy is first reached; ends the run at the last one."""

    def __init__(self, training: Training, marks: tuple[float, ...], every: int, deadline: float) -> None:
        self.training, self.marks, self.every, self.deadline = training, marks, every, deadline
        self.reached: dict[float, int] = {}
        self.best, self.steps = 0.0, 0

    def commit(self, rank: int, step: int, now: float, loss: float, shared: Any, own: Any, metrics: Any = None) -> None:
        if rank == 0:
            self.steps = step
        if rank or step % self.every:
            return
        accuracy = self.training.evaluate(shared["parameters"])["accuracy"]
        self.best = max(self.best, accuracy)
        for mark in self.marks:
            if accuracy >= mark:
                self.reached.setdefault(mark, step)
        if self.marks[-1] in self.reached or time.monotonic() > self.deadline:
            raise Enough


def lenet() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(1, 20, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(20, 50, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(800, 500), nn.ReLU(), nn.Linear(500, 10)),
    )


def task_of(model: str, data: Path | None) -> Task:
    if model == "lenet":
        return replace(mnist(data=data, model="cnn"), model=lenet)
    return mnist(data=data, model="mlp" if model == "fc" else "2nn")


@dataclass
class Bench:
    """One network, its data, and the measured time of a sample."""

    model: str
    task: Task
    accuracies: tuple[float, ...]
    every: int
    most: int
    deadline: float

    def __post_init__(self) -> None:
        self.optimizer = Optimizer("sgd", {"lr": 0.01, "momentum": 0.9})
        self.training = self.divided(WORKERS)
        self.d = self.training.layout.numel
        x, batch = self.training.initial().clone(), self.training.batch(0, 0, BATCH)
        self.a_sample = seconds(lambda: self.training.gradient(x, batch), 9) / BATCH
        cluster = load_cluster(ROOT / "clusters" / "draco.toml", WORKERS)
        self.cluster = cluster.model_copy(update={"seconds_per_sample": self.a_sample})
        self.rows = torch.randn(WORKERS, self.d, generator=RAND.generator())

    def divided(self, size: int) -> Training:
        return Training(self.task, iid, size, RAND)

    def marks(self, program: Any, size: int, exchange: Exchange, batch: int) -> Marks:
        """Train until the last mark; return what was reached."""
        training = self.divided(size)
        noted = Marks(training, self.accuracies, self.every, self.deadline)
        bound = partial(
            program, training=training, exchange=exchange, optimizer=self.optimizer, steps=self.most, batch=batch
        )
        with suppress(Enough, QuorateError):  # one that diverges never gets there
            Simulator(size, self.cluster, recorder=noted).run(bound)
        return noted

    def draw_attacked(self, attack: str, f: int) -> Tensor:
        """Return the updates (n, d) of the first step, on which the iterations of a median depend."""
        parameters = self.training.initial()
        rows = torch.empty_like(self.rows)
        for rank in range(WORKERS):
            rows[rank] = self.training.gradient(parameters, self.training.batch(rank, 0, BATCH))[1]
        rows[:f] = -100.0 if attack == "constant" else -100.0 * rows[:f]
        return rows

    def step_of(self, program: Any, exchange: Exchange, steps: int = 2, **more: Any) -> tuple[float, float, Tensor]:
        """Return virtual seconds and bytes of a step, and the parameters after some."""
        bound = partial(
            program,
            training=self.training,
            exchange=exchange,
            optimizer=self.optimizer,
            steps=steps,
            batch=BATCH,
            **more,
        )
        simulator = Simulator(WORKERS, self.cluster)
        parameters = simulator.run(bound)[0]
        return simulator.clock / steps, simulator.trace.bytes / steps, parameters


def time_codes(bench: Bench, adversary: Adversary, f: int, title: str) -> Iterator[tuple[str, float]]:
    """Yield each code with the seconds of its step, and record that the attack leaves its parameters unchanged."""
    codes: dict[str, Any] = {"`repetition`": (Repetition(GROUPS[f]), True)}
    codes |= {name: (Cyclic(f, numbers=numbers), digests) for name, (numbers, digests) in CYCLIC.items()}
    _, _, honest = bench.step_of(coded_sgd, Exchange(), code=Repetition(GROUPS[f]))
    for name, (code, digests) in codes.items():
        step, sent, attacked = bench.step_of(coded_sgd, Exchange(adversary=adversary), code=code, digests=digests)
        extra = combining_seconds(code, bench.rows, digests)
        figure(
            f"{title}, {name}: largest difference from a run without attack",
            float((attacked - honest).abs().max()),
            1e-5 if name in CYCLIC else 0.0,
            at_least=False,
            step_s=step,
            combining_s=extra,
            bytes_a_step=sent,
        )
        yield name, step + extra


def cases(bench: Bench, rules: list[str], attacks: list[str], counts: list[int]) -> Iterator[None]:
    """Measure a network, a setting at a time."""
    honest = bench.marks(synchronous_sgd, 1, Exchange(), WORKERS * BATCH)
    by_layer = partial(aggregate_layers, layers=list(bench.training.layout.entries.values()))
    for f, attack in product(counts, attacks):
        adversary = Adversary(ATTACKS[attack], RAND, f, resample_each_step=True, knowledge="own")
        title = f"{bench.model}, {attack}, {f} Byzantine"
        times: dict[str, dict[float, float]] = {}
        for name, step in time_codes(bench, adversary, f, title):
            times[name] = {mark: steps * step for mark, steps in honest.reached.items()}
            yield
        aggregators = {"geometric_median": partial(geometric_median, f=f)}
        aggregators["paper"] = partial(by_layer, rule=aggregators["geometric_median"])
        aggregators |= {name: partial(RULES[name], f=f) for name in rules}
        for name, aggregator in aggregators.items():
            exchange = Exchange(aggregator=aggregator, adversary=adversary)
            step, _, _ = bench.step_of(synchronous_sgd, exchange)
            timed = partial(by_layer, rule=iterate_weiszfeld) if name == "paper" else aggregator
            extra = combining_seconds(timed, bench.draw_attacked(attack, f))
            reached = bench.marks(synchronous_sgd, WORKERS, exchange, BATCH).reached
            figure(f"{title}, {name}: seconds of a step", step + extra, combining_s=extra, steps=reached)
            times[name] = {mark: steps * (step + extra) for mark, steps in reached.items()}
            yield
        record_speed_ups(bench, attack, f, times)


def record_speed_ups(bench: Bench, attack: str, f: int, times: dict[str, dict[float, float]]) -> None:
    """Compare each code's time to the last accuracy with that of both medians."""
    mark = bench.accuracies[-1]
    for code, (baseline, label) in product(("`repetition`", *CYCLIC), BASELINES.items()):
        ratios = {each: time / times[code][each] for each, time in times[baseline].items() if each in times[code]}
        figure(
            f"{bench.model}, {attack}, {f} Byzantine: {code} over {label}",
            ratios.get(mark),
            GOAL if (code, baseline) == ("`cyclic`", "geometric_median") else None,
            unit="x",
            text="" if mark in ratios else "not reached",
            table=f"speed-up to {100 * mark:g} % accuracy: {MODELS[bench.model]}, {f} Byzantine",
            row=code,
            column=f"{attack} attack, over {label}",
            by_accuracy=ratios,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--models", nargs="+", choices=sorted(MODELS), default=["fc"])
    parser.add_argument("--rules", nargs="*", choices=sorted(RULES), default=[])
    parser.add_argument(
        "--liars",
        nargs="+",
        type=int,
        choices=sorted(GROUPS),
        default=[5],
        help="numbers of Byzantine workers",
    )
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--steps", type=int, default=600, help="the most steps of a run")
    parser.add_argument("--every", type=int, default=5, help="steps between two evaluations")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if options.data is None:
        skip("MNIST is needed: --data FOLDER")
    torch.set_num_threads(1)
    marks, attacks = MARKS, list(ATTACKS)
    if options.quick:
        options.models, options.rules, options.liars, marks, attacks = ["2nn"], [], [1], MARKS[:1], ["reversed"]
    deadline = time.monotonic() + 60 * options.minutes
    for model in options.models:
        bench = Bench(model, task_of(model, options.data), marks, options.every, options.steps, deadline)
        for _ in cases(bench, options.rules, attacks, options.liars):
            if time.monotonic() > deadline:
                print("left out: what follows (--minutes)", flush=True)
                return


if __name__ == "__main__":
    run(main)
