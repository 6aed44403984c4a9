"""What parties get from `prepare_columns`, `privacy=` and pooled metrics, against one machine with all their rows.

QUORATE_DATA names the folder of the data.

Reading: All parties are real processes with masks and a real server, on loopback. A cell is the mean of the seeds, with
their range. Noise and sampled batches never follow a seed.

**MNIST** is divided among eight parties by sorting it by digit, so each has one to three digits. All methods train an
MLP with 32 hidden units on images of 14 x 14 pixels, for four epochs with 2,000 rows in a step, at a delta of 1e-5.
"Opacus at each party" also runs through Quorate, but each party adds the whole noise. These runs alternate with those
of `privacy=`, and give the table of costs. It counts the time and all bytes from the first step to the last.

**The hospitals** have FLamby's splits and linear models, and start from their raw tables. The pooled run has
scikit-learn's preparation, and the best of nine pairs of batch size and learning rate, judged on the held-out rows. The
parties take that pair as it is. Heart's accuracy is the plain mean over the four hospitals, as in FLamby. The held-out
sets have only 254 and 222 rows, so differences of a few points between models can be chance. With an epsilon, which
includes the preparation, heart has a delta of 1e-4, ten epochs, and batches of 128. FLamby's private figures have
Opacus at each hospital. The pooled AUC is compared with scikit-learn's, and the C-index with a count of all pairs.

**The audit** plants 5,000 of 10,000 possible rows at one of three parties. Each has a gradient of full length along an
axis of its own, which is the worst case. Another party colludes: it subtracts its own noise from each sum, and guesses
which rows were planted. Its error rates give a lower bound on epsilon with 95 % confidence, by the method of Nasr et
al., "Tight auditing of differentially private machine learning", 2023. In the second row, one party adds no noise.
"""

from __future__ import annotations

import argparse
import gzip
import itertools
import json
import os
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import pandas as pd
import psutil
import torch
from dp_accounting import get_epsilon_gaussian
from opacus import PrivacyEngine
from opacus.accountants.utils import get_noise_multiplier
from scipy import stats
from sklearn.compose import make_column_transformer
from sklearn.metrics import roc_auc_score
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import quorate
from benchmarks.support import flamby
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.forked_machines import Machines
from quorate.loops.privacy import noisy_gradients

_PARTIES = 8
_STEPS = 30  # of an epoch of MNIST
_MNIST_EPOCHS = 4
_DELTA = 1e-5
_GRID = tuple(itertools.product((8, 16, 32), (0.003, 0.01, 0.03)))
_EPOCHS = 20
_PLANTED = 5000
_MARK = "result: "


def record(
    table: str, row: str, column: str, values: Sequence[float], target: float | None = None, **more: Any
) -> None:
    """Record the mean of some seeds."""
    text = f"{fmean(values):.4f} ({min(values):.4f} to {max(values):.4f})" if len(values) > 1 else ""
    place = {"table": table, "row": row, "column": column, "text": text}
    figure(f"{table}, {row}: {column}", fmean(values), target, values=list(values), **place, **more)


def run_parties(count: int, script: Callable[[int, dict[str, Any]], Any]) -> Any:
    """Run a script at each party, and return its result at the first one."""

    def work() -> None:
        settings = {"federation": os.environ["INVITATION"], "workers": count, "secure_aggregation": True}
        print(_MARK + json.dumps(script(int(os.environ["WORKER"]), settings)), flush=True)

    with ExitStack() as stack:
        machines = Machines("", count, True, None, stack)
        machines.start(work)
        return json.loads(machines.finish().rpartition(_MARK)[2].splitlines()[0])


def open_loop(model: nn.Module, optimizer: Any, rows: int, settings: dict[str, Any] | None) -> Any:
    return (
        nullcontext() if settings is None else quorate.distributed(model, optimizer, "auto", samples=rows, **settings)
    )


# MNIST.


def read_mnist(folder: Path, part: str) -> tuple[Tensor, Tensor]:
    """Return the images (n, 196) and their digits, sorted by these."""

    def read(name: str, header: int) -> Tensor:
        content = gzip.decompress((folder / f"mnist/{part}-{name}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(content[header:]), dtype=torch.uint8)

    labels, order = read("labels-idx1", 8).long().sort(stable=True)
    images = read("images-idx3", 16).view(-1, 1, 28, 28)[order] / 255
    return (functional.avg_pool2d(images, 2).flatten(1) - 0.13) / 0.3, labels


def train_digits(
    data: tuple[Tensor, Tensor], test: tuple[Tensor, Tensor], seed: int, noise: float, settings: dict[str, Any] | None
) -> dict[str, float]:
    """Train with Opacus if there is `noise`, and return the accuracy, and the seconds and bytes of a step."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(196, 32), nn.Tanh(), nn.Linear(32, 10))
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    rows = len(data[0])
    loader = DataLoader(TensorDataset(*data), (rows if noise else rows * _PARTIES) // _STEPS, shuffle=True)
    if noise:
        private = {"noise_multiplier": noise, "max_grad_norm": 1.0}
        model, optimizer, loader = PrivacyEngine().make_private(
            module=model, optimizer=optimizer, data_loader=loader, **private
        )
    marks = []
    with open_loop(model, optimizer, rows, settings):
        for _ in range(_MNIST_EPOCHS):
            for x, y in quorate.split_work(loader):
                optimizer.zero_grad()
                functional.cross_entropy(model(x), y).backward()
                optimizer.step()
                marks.append((time.monotonic(), psutil.net_io_counters(pernic=True)["lo"].bytes_sent))
    seconds, sent = (np.array(marks[-1]) - marks[0]) / (len(marks) - 1)
    with torch.no_grad():
        return {
            "accuracy": float((model(test[0]).argmax(1) == test[1]).float().mean()),
            "seconds": seconds,
            "bytes": sent,
        }


def compare_digits(folder: Path, epsilons: Sequence[float], seeds: int) -> None:
    """Record the accuracy of the three methods, and what a step costs."""
    data = read_mnist(folder, "train")
    test = read_mnist(folder, "t10k")
    parts = list(zip(*(each.chunk(_PARTIES) for each in data), strict=True))
    ratios: dict[str, list[float]] = {"seconds": [], "bytes": []}
    for epsilon in epsilons:
        budget = {"target_epsilon": epsilon, "target_delta": _DELTA, "sample_rate": 1 / _STEPS, "epochs": _MNIST_EPOCHS}
        noise = get_noise_multiplier(**budget, accountant="prv")
        privacy = {"privacy": quorate.DifferentialPrivacy(epsilon, _DELTA)}

        def train(seed: int, noise: float, more: dict[str, Any], party: int, settings: dict[str, Any]) -> Any:
            return train_digits(parts[party], test, seed, noise, settings | more)

        pooled, shared, each_own = [], [], []
        for seed in range(seeds):
            pooled.append(train_digits(data, test, seed, noise, None)["accuracy"])
            ours = run_parties(_PARTIES, partial(train, seed, 0.0, privacy))
            theirs = run_parties(_PARTIES, partial(train, seed, noise, {}))
            shared.append(ours["accuracy"])
            each_own.append(theirs["accuracy"])
            for name, values in ratios.items():
                values.append(ours[name] / theirs[name])
        table = "accuracy on MNIST"
        row = f"epsilon {epsilon:g}"
        record(table, row, "Opacus on the pooled rows", pooled)
        record(table, row, "`privacy=`", shared, fmean(pooled) - 0.01)
        record(table, row, "Opacus at each party", each_own)
    for name, row in (("seconds", "time"), ("bytes", "bytes")):
        record("a step of `privacy=`, over one of Opacus at each party", row, "", ratios[name], 1.3, at_least=False)


# The hospitals.


def fit(x: Tensor, y: Tensor, seed: int, batch: int, rate: float, epochs: int, settings: Any, judge: Any) -> Any:
    """Train a linear model of labels (n,) or of events and times (n, 2); return the model, and what `judge` makes."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(x.shape[1], 1), nn.Flatten(0))
    optimizer = torch.optim.Adam(model.parameters(), rate)
    loader = DataLoader(TensorDataset(x, y), batch, shuffle=True)
    compute_loss = functional.binary_cross_entropy_with_logits if y.dim() == 1 else flamby.compute_cox_loss
    with open_loop(model, optimizer, len(x), settings):
        for _ in range(epochs):
            for inputs, targets in quorate.split_work(loader):
                optimizer.zero_grad()
                compute_loss(model(inputs), targets).backward()
                optimizer.step()
        with torch.no_grad():
            return judge(model)


class Study:
    """One of FLamby's data sets."""

    def __init__(self, hospitals: list[flamby.Hospital], numeric: Any, categorical: Any, targets: Sequence[str]):
        self.hospitals = hospitals
        self._numeric = numeric
        self._categorical = categorical
        self._targets = list(targets)
        self._is_survival = len(targets) > 1

    def _read_targets(self, table: pd.DataFrame) -> Tensor:
        return torch.tensor(table[self._targets].to_numpy(), dtype=torch.float32).squeeze(1)

    def _judge(self, model: nn.Module, transform: Callable[[pd.DataFrame], Tensor]) -> dict[str, float]:
        """Return FLamby's metric, and the exact AUC or C-index of all held-out rows."""
        scores = [model(transform(each.held_out)) for each in self.hospitals]
        targets = [self._read_targets(each.held_out) for each in self.hospitals]
        if self._is_survival:
            events, times = torch.cat(targets).T
            exact = flamby.compute_c_index(times, events, torch.cat(scores))
            return {"metric": exact, "exact": exact}
        accuracies = [float(((score > 0) == y).float().mean()) for score, y in zip(scores, targets, strict=True)]
        return {"metric": fmean(accuracies), "exact": roc_auc_score(torch.cat(targets), torch.cat(scores))}

    def train_pooled(self, seed: int, batch: int, rate: float) -> float:
        table = pd.concat([each.training for each in self.hospitals])
        encoders = [(StandardScaler(), list(self._numeric))]
        if self._categorical:
            encoders.append((OneHotEncoder(sparse_output=False), list(self._categorical)))
        encoder = make_column_transformer(*encoders).fit(table)

        def transform(rows: pd.DataFrame) -> Tensor:
            return torch.tensor(encoder.transform(rows), dtype=torch.float32)

        judge = partial(self._judge, transform=transform)
        return fit(transform(table), self._read_targets(table), seed, batch, rate, _EPOCHS, None, judge)["metric"]

    def train_party(self, seed: int, batch: int, rate: float, privacy: Any, party: int, settings: Any) -> Any:
        training, held_out = self.hospitals[party]
        numeric, categorical = list(self._numeric), list(self._categorical)
        if privacy is not None:
            settings = settings | {"privacy": privacy}
            numeric, categorical = self._numeric, self._categorical
        columns = quorate.prepare_columns(training, numeric=numeric, categorical=categorical, **settings)

        def judge(model: nn.Module) -> dict[str, float]:
            scores = model(columns.transform(held_out))
            y = self._read_targets(held_out)
            value = quorate.CIndex(y[:, 1], y[:, 0], scores) if self._is_survival else quorate.Auc(y, scores)
            return quorate.pool_metrics(pooled=value, samples=len(y)) | self._judge(model, columns.transform)

        epochs = _EPOCHS if privacy is None else 10
        return fit(
            columns.transform(training), self._read_targets(training), seed, batch, rate, epochs, settings, judge
        )


def compare_hospitals(folder: Path, seeds: int, grid: Sequence[tuple[int, float]]) -> None:
    """Record the parties' models beside the pooled ones and FLamby's, and how exact the pooled metrics are."""
    heart = Study(flamby.read_heart(folder), flamby.HEART_BOUNDS, flamby.HEART_CATEGORIES, ["ill"])
    regions = flamby.read_brca(folder)
    brca = Study(regions, regions[0].training.columns.drop(["E", "T"]), (), ["E", "T"])
    table = "FLamby's data"
    studies = (("heart: accuracy", heart, "AUC", 0.795, 0.748), ("TCGA-BRCA: C-index", brca, "C-index", 0.704, 0.735))
    for row, study, metric, their_pooled, their_parties in studies:
        tried = {each: [study.train_pooled(seed, *each) for seed in range(seeds)] for each in grid}
        best = max(tried, key=lambda each: fmean(tried[each]))
        count = len(study.hospitals)
        found = [run_parties(count, partial(study.train_party, seed, *best, None)) for seed in range(seeds)]
        record(table, row, "parties", [each["metric"] for each in found], min(tried[best]), batch_and_rate=best)
        record(table, row, "tuned pooled run", tried[best])
        record(table, row, "FLamby's parties", [their_parties])
        record(table, row, "FLamby's pooled run", [their_pooled])
        error = max(abs(each["pooled"] - each["exact"]) for each in found)
        record("the largest error of a pooled metric", metric, "", [error], 0.005, at_least=False)
    for epsilon, theirs in ((1, 0.685), (5, 0.704)):
        privacy = quorate.DifferentialPrivacy(epsilon, 1e-4, epochs=10)
        found = [run_parties(4, partial(heart.train_party, seed, 128, 0.05, privacy)) for seed in range(seeds)]
        row = f"heart: accuracy at epsilon {epsilon}"
        record(table, row, "parties", [each["metric"] for each in found], theirs)
        record(table, row, "FLamby's parties", [theirs])


# The audit.


def audit_party(seed: int, epsilon: float, lacks_noise: bool, party: int, settings: dict[str, Any]) -> Any:
    """Return the lower bound on epsilon that the first party finds; the second one has the planted rows."""
    is_planted = torch.randperm(2 * _PLANTED, generator=torch.Generator().manual_seed(seed)) < _PLANTED
    rows = is_planted.nonzero().flatten() if party == 1 else torch.full((500,), 2 * _PLANTED)
    model = nn.Embedding(2 * _PLANTED + 1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    batch = 1500
    scores = torch.zeros(2 * _PLANTED + 1, dtype=torch.float64)
    draw_noise = noisy_gradients.draw_noise

    def draw_own(entries: int, deviation: float) -> Any:
        noise = draw_noise(entries, 0.0 if party == 2 and lacks_noise else deviation)
        scores.sub_(torch.from_numpy(noise))
        return noise

    noisy_gradients.draw_noise = draw_own
    privacy = quorate.DifferentialPrivacy(epsilon, _DELTA)
    with quorate.distributed(model, optimizer, "auto", samples=len(rows), privacy=privacy, **settings):
        for _ in range(10):
            for x in quorate.split_work(DataLoader(rows, batch)):
                optimizer.zero_grad()
                model(x).mean().backward()
                scores += batch * model.weight.grad.flatten()
                optimizer.step()
    is_guessed = scores[:-1] > 10 / 2  # a planted row is in ten sums on average
    errors = (int((is_guessed & ~is_planted).sum()), int((~is_guessed & is_planted).sum()))
    false_positives, false_negatives = (stats.beta.ppf(0.975, each + 1, _PLANTED - each) for each in errors)
    distance = stats.norm.ppf(1 - false_positives) - stats.norm.ppf(false_negatives)
    return float(get_epsilon_gaussian(1 / distance, _DELTA)) if distance > 0 else 0.0


def audit(seeds: int, epsilon: float = 3.0) -> None:
    """Record the leakage that planted rows show."""
    table = f"the audit's lower bound, for an epsilon of {epsilon:g}"
    for row, lacks_noise in (("as it is", False), ("one party's noise removed", True)):
        bounds = [run_parties(3, partial(audit_party, seed, epsilon, lacks_noise)) for seed in range(seeds)]
        record(table, row, "", bounds, epsilon, at_least=lacks_noise)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one seed of the audit")
    parser.add_argument("--case", nargs="+", choices=("mnist", "hospitals", "audit"), default=())
    parser.add_argument("--seeds", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Secure RNG|Full backward hook|Optimal order")
    seeds = 1 if options.quick else options.seeds
    cases = options.case or (["audit"] if options.quick else ["mnist", "hospitals", "audit"])
    if "audit" in cases:
        audit(seeds)
    if cases == ["audit"]:
        return
    folder = data_folder()
    if folder is None or not all((folder / each).exists() for each in (*flamby.FILES, "mnist")):
        skip("QUORATE_DATA must name a folder with `mnist`, `heart` and `tcga-brca`")
        return
    if "hospitals" in cases:
        compare_hospitals(folder, seeds, _GRID)
    if "mnist" in cases:
        compare_digits(folder, (1.0, 3.0), seeds)


if __name__ == "__main__":
    run(main)
