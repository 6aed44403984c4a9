"""Dense SGD, exact top-k, GaussianK and random-k in the small experiment of GaussianK's authors.

It simulates the recipes `papers/gaussiank_2019_*` with three seeds, in about 15 minutes on one core. `--only time`
instead measures the CPU time of selecting entries, in a few seconds. `--quick` trains on digits, with one seed.

Source: Shi, Chu, Cheung and See, arXiv 1911.08772, and github.com/hclhkbu/GaussianK-SGD.

Reading: Four simulated workers train a network of 199,210 parameters on MNIST for 30 epochs, with the settings of the
authors' code. The sparsifiers aim at 1/64 of the entries in the first epoch, at 0.4 % in the second, and then at 0.1 %,
which is k = 199. All of them use error feedback. The authors' GaussianK sends every entry above its threshold, and
Quorate's default at most 4 k / 3. Compare their accuracies together with the entries that they really sent.

The figures are means of three seeds, with confidence intervals in brackets. The entries are those of one worker in a
step after the warm-up, and the bytes are those of all workers in the whole run. We could not read the paper's figures,
and the authors' repository stores none, so there are no published numbers to show. Both forms of GaussianK
are timed in Quorate's code, which reads the entries with the same routines as its exact top-k.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

import quorate
from benchmarks.claims.measuring import format_mean, seeds
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.paths import ROOT
from benchmarks.support.plots import Panel, Series, record_plot
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs import Side, State
from quorate.exchange.codecs.common.sparsifier import Sparsifier, count
from quorate.exchange.codecs.gaussian_k import GaussianK
from quorate.exchange.codecs.top_k import TopK

METHODS = {
    "dense": "dense",
    "top_k": "exact top-k",
    "original": "GaussianK, the authors'",
    "limited": "GaussianK, Quorate's default",
    "random_k": "random-k",
}
EPOCH = 117  # steps
WARM_UP_EPOCHS = 2
RATIO = 0.001
TIMED_ENTRIES = 25_000_000  # about ResNet-50's parameters
_QUICK = {"task": {"name": "digits"}, "steps": 4 * EPOCH, "batch": 32}


@dataclass(frozen=True)
class Trained:
    """One run. The lists have one value for each epoch.

    Args:
        accuracies: the test accuracies, in percent.
        losses: the mean losses of the training batches.
        entries: the mean numbers of entries in a message.
        longest: the most entries in a message after the warm-up.
        sent_bytes: the bytes of all workers, as the simulator has counted them.
    """

    accuracies: list[float]
    losses: list[float]
    entries: list[float]
    longest: int
    sent_bytes: int

    @property
    def entries_after_warm_up(self) -> float:
        """The mean number of entries in a message after the warm-up."""
        return statistics.fmean(self.entries[WARM_UP_EPOCHS:])


@contextmanager
def count_entries() -> Iterator[dict[tuple[int, int], int]]:
    """Yield a dictionary that receives the number of entries in each sparse message, by step and rank."""
    counts: dict[tuple[int, int], int] = {}
    take = Sparsifier.take

    def take_and_count(codec: Sparsifier, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        head, side, state = take(codec, x, state, at)
        counts[at.step, at.rank] = len(head)
        return head, side, state

    with patch.object(Sparsifier, "take", take_and_count):
        yield counts


def train(method: str, seed: int, data: Path | None, quick: bool) -> Trained:
    """Simulate a method's recipe."""
    recipe = ROOT / "recipes" / "papers" / f"gaussiank_2019_{method}.toml"
    options: Mapping[str, Any] = _QUICK if quick else {"data": data}
    with tempfile.TemporaryDirectory() as folder, count_entries() as counts:
        done = quorate.run(recipe, seed=seed, out=Path(folder) / "run", **options)
        lines = done.metrics
        facts = done.facts
    epochs: list[list[int]] = [[] for _ in lines]
    for (step, _), entries in counts.items():
        epochs[step // EPOCH].append(entries)
    if method == "dense":
        epochs = [[facts["parameters"]] for _ in lines]
    return Trained(
        accuracies=[100 * line["accuracy"] for line in lines],
        losses=[line["train_loss"] for line in lines],
        entries=[statistics.fmean(epoch) for epoch in epochs],
        longest=max(max(epoch) for epoch in epochs[WARM_UP_EPOCHS:]),
        sent_bytes=facts["result"]["bytes"],
    )


def record_method(method: str, runs: Sequence[Trained]) -> None:
    """Record a method's row of the table."""
    columns = {
        "test accuracy, %": ([each.accuracies[-1] for each in runs], 2),
        "training loss": ([each.losses[-1] for each in runs], 4),
        "entries in a message": ([each.entries_after_warm_up for each in runs], 0),
        "entries in the longest message": ([each.longest for each in runs], 0),
        "MB sent": ([each.sent_bytes / 1e6 for each in runs], 0),
    }
    for column, (values, decimals) in columns.items():
        mean = statistics.fmean(values)
        text = format_mean(values, decimals) if decimals else f"{mean:,.0f}"
        place = {"table": "method", "row": METHODS[method], "column": column}
        figure(f"{method}: {column}", mean, text=text, seeds=values, **place)


def record_curves(runs: Mapping[str, Sequence[Trained]]) -> None:
    """Record the plot of loss, accuracy and entries over the epochs."""

    def make_series(field: str) -> list[Series]:
        series = []
        for method, of_seeds in runs.items():
            epochs = list(zip(*(getattr(each, field) for each in of_seeds), strict=True))
            means = [statistics.fmean(epoch) for epoch in epochs]
            numbers = list(range(1, len(epochs) + 1))
            series.append(Series(METHODS[method], numbers, means, list(map(min, epochs)), list(map(max, epochs))))
        return series

    panels = [
        Panel("Training loss", "epoch", "loss", make_series("losses"), is_y_logarithmic=True),
        Panel("Test accuracy", "epoch", "accuracy, %", make_series("accuracies")),
        Panel("Entries really sent", "epoch", "entries in a message", make_series("entries"), is_y_logarithmic=True),
    ]
    description = "Training loss, test accuracy and entries sent in each epoch, for dense SGD and four sparsifiers."
    record_plot("gaussiank", description, panels)


def time_selections(d: int, repeats: int = 5) -> dict[str, float]:
    """Return the median CPU seconds in which each way selects 0.1 % of d normal numbers; the ways alternate."""
    x = torch.randn(d, generator=Rand(0).generator())
    at = StepContext(0, 0, 1, Rand(0))
    ways: dict[str, Callable[[], Tensor]] = {
        "torch.topk": lambda: x.abs().topk(count(RATIO, d), sorted=False).indices,
        "top_k": lambda: TopK(RATIO).select(x, at),
        "original": lambda: GaussianK(RATIO, original=True).select(x, at),
        "limited": lambda: GaussianK(RATIO).select(x, at),
    }
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(repeats + 1):
        for name, select in ways.items():
            began = time.process_time()
            select()
            seconds[name].append(time.process_time() - began)
    return {name: statistics.median(values[1:]) for name, values in seconds.items()}  # the first round warms up


def record_times(d: int) -> None:
    """Record the CPU time of each way to select."""
    rows = METHODS | {"torch.topk": "`torch.topk`", "top_k": "exact top-k, Quorate's"}
    table = f"selection of 0.1 % of {d:,} normal numbers"
    for name, seconds in time_selections(d).items():
        figure(f"{name}: time to select", 1000 * seconds, unit="ms", table=table, row=rows[name], column="CPU time")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="the folder of data sets")
    parser.add_argument("--quick", action="store_true", help="an MLP on digits, which needs no data folder")
    parser.add_argument("--only", choices=["time"], help="time the selection, and do not train")
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.only == "time":
        record_times(TIMED_ENTRIES // 25 if options.quick else TIMED_ENTRIES)
        return
    if options.data is None and not options.quick:
        skip("MNIST is needed: --data FOLDER")
    runs = {}
    for method in METHODS:
        runs[method] = [train(method, seed, options.data, options.quick) for seed in seeds(options.quick)]
        record_method(method, runs[method])
    record_curves(runs)


if __name__ == "__main__":
    run(main)
