"""Speed-up of redundancy codes (DRACO) over the geometric median under attack.

DRACO's comparison: MNIST, a fully connected network of a million parameters and LeNet, 45 workers, 720 samples a step.
1, 3 or 5 workers, other ones in every step, send -100 in every entry, or -100 times their gradients. The time to 80,
85, 88 and 90 % test accuracy is that of a simulated cluster with links of 1 Gbit/s, `clusters/draco.toml`, with the
measured seconds of a sample, and of encoding, decoding and aggregation, each on one thread.

`repetition` has groups of the least size that withstands all attackers in one group and divides 45: 3, 9 and 15. Under
a code, the parameters are those of a run without an attack. So that run is done once, as one worker with all samples of
a step, and the attacked ones are compared with it for two steps. In DRACO's experiments, one server gathered float64
gradients, and the geometric median was slower and layer by layer.

`--minutes` ends it in time; cheap settings come first. `--quick` trains a smaller network to 80 %.

Reading: 45 workers train on MNIST. Time is simulated, from links of 1 Gbit/s and measured CPU times. The paper (Chen et
al. 2018) had a slower geometric median; `cyclic` does not reach its speed-ups here.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.robustness.combining import combining_seconds, seconds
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
MARKS = (0.80, 0.85, 0.88, 0.90)
SHOWN = 0.88  # the highest that all rules reach
MODELS = {"fc": "fully connected", "lenet": "LeNet", "2nn": "2NN"}
ENTRIES = {"constant": "sending -100 in every entry", "reversed": "sending -100 times the gradient"}
ATTACKS = {"constant": Constant(-100.0), "reversed": ReversedGradient(100.0)}
RULES: dict[str, Any] = {"multi_krum": multi_krum, "trimmed_mean": trimmed_mean, "median": median}
GROUPS = {1: 1, 3: 4, 5: 7}  # Byzantine workers that a group of `repetition` withstands, for so many in all
REAL = "cyclic with real numbers"
COLUMNS = {"repetition": "`repetition`", "cyclic": "`cyclic`, complex numbers", REAL: "`cyclic`, real numbers"}
PUBLISHED = {
    ("constant", 1): ((3.4, 2.7), (3.5, 2.8), (4.8, 3.9), (4.1, 3.1)),
    ("constant", 5): ((2.9, 2.2), (4.8, 3.7), (6.1, 4.7), (5.3, 3.8)),
    ("reversed", 1): ((2.2, 1.9), (2.4, 2.2), (4.1, 3.7), (3.2, 2.9)),
    ("reversed", 5): ((2.7, 2.3), (3.0, 2.6), (3.1, 2.7), (3.1, 2.6)),
}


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


def cases(bench: Bench, rules: list[str], attacks: list[str], counts: list[int]) -> Iterator[None]:
    """Measure a network, a setting at a time."""
    honest = bench.marks(synchronous_sgd, 1, Exchange(), WORKERS * BATCH)
    for f in counts:
        for name in attacks:
            adversary = Adversary(ATTACKS[name], RAND, f, resample_each_step=True, knowledge="own")
            times: dict[str, dict[float, float]] = {}
            codes = {"repetition": Repetition(GROUPS[f]), "cyclic": Cyclic(f), REAL: Cyclic(f, numbers="real")}
            for kind, code in codes.items():
                of, sent, attacked = bench.step_of(coded_sgd, Exchange(adversary=adversary), code=code)
                _, _, plain = bench.step_of(coded_sgd, Exchange(), code=code)
                extra = combining_seconds(code, bench.rows)
                apart, most = float((attacked - plain).abs().max()), 0.0 if kind == "repetition" else 1e-5
                title = f"{bench.model}, {name}, {f} Byzantine, {kind}: largest difference from a run without attack"
                figure(title, apart, most, at_least=False, step_s=of, combining_s=extra, bytes_a_step=sent)
                times[kind] = {mark: step * (of + extra) for mark, step in honest.reached.items()}
                yield
            for rule, made in {"geometric_median": geometric_median, **{each: RULES[each] for each in rules}}.items():
                bound = partial(made, f=f)
                exchange = Exchange(aggregator=bound, adversary=adversary)
                of, _, _ = bench.step_of(synchronous_sgd, exchange)
                extra = combining_seconds(bound, bench.rows)
                found = bench.marks(synchronous_sgd, WORKERS, exchange, BATCH)
                times[rule] = {mark: step * (of + extra) for mark, step in found.reached.items()}
                yield
            compared(bench, name, f, times)


def compared(bench: Bench, attack: str, f: int, times: dict[str, dict[float, float]]) -> None:
    """Compare the time to each accuracy with that of the geometric median, and with the published ratio."""
    shown = SHOWN if SHOWN in bench.accuracies else bench.accuracies[-1]
    published = PUBLISHED.get((attack, f)) if bench.model == "fc" else None
    for place, mark in enumerate(bench.accuracies):
        seconds = {name: each[mark] for name, each in times.items() if mark in each}
        for column, kind in enumerate(COLUMNS):
            if kind not in seconds:
                continue
            what = f"{kind} to {100 * mark:g} %, times as fast as the geometric median"
            title = f"{bench.model}, {attack}, {f} Byzantine: {what}"
            row = f"{MODELS[bench.model]}, {f} Byzantine, {ENTRIES[attack]}" if mark == shown else ""
            cell = {"table": f"speed-up to an accuracy of {100 * mark:g} %", "row": row}
            ratio = seconds["geometric_median"] / seconds[kind] if "geometric_median" in seconds else None
            text = "" if ratio else "the median does not reach it"
            figure(title, ratio, unit="x", text=text, column=COLUMNS[kind], seconds=seconds, **cell)
            if published and kind != REAL:
                there = published[place][column]
                figure(f"{title}, as published", there, unit="x", column=f"{kind}, published", **cell)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--models", nargs="+", choices=sorted(MODELS), default=["fc", "lenet"])
    parser.add_argument("--rules", nargs="*", choices=sorted(RULES), default=["multi_krum", "trimmed_mean"])
    parser.add_argument(
        "--liars",
        nargs="+",
        type=int,
        choices=sorted(GROUPS),
        default=sorted(GROUPS),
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
