"""Claims on what workers learn when they average rarely."""

from __future__ import annotations

import math
from functools import cache, partial
from statistics import mean
from typing import Any

import torch

from benchmarks.accuracy import periods
from benchmarks.claims.claim import Evidence, Outcome, claim
from benchmarks.claims.measuring import (
    confidence_limits,
    cost_to_target,
    format_mean,
    read_stored,
    require_data,
    seeds,
    simulate,
    temporary_run,
)
from quorate.tasks.svm import svm
from quorate.training.sync_periods.adaptive import Adaptive

GUESSING_LOSS = math.log(10)  # the cross-entropy of ten equally likely classes


@claim(
    "DGD (Wang 2018)",
    "equals centralised descent",
    "papers/dgd_2018_*",
    "The equality is a theorem. We compare with a plain loop that trains an SVM on the pooled data.",
    Evidence.CHECK,
)
def dgd(quick: bool) -> Outcome:
    """No parameter differs by more than 1e-9 from a plain loop over the pooled data."""
    task = svm(file="generated", features=20, samples=400)
    model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=task.l2)
    for _ in range(50):
        optimizer.zero_grad()
        task.loss(model(task.train.x), task.train.y).backward()
        optimizer.step()
    with temporary_run("papers/dgd_2018_every_step") as run:
        difference = max(
            float((run.parameters[name] - value).abs().max()) for name, value in model.state_dict().items()
        )
    return Outcome({"largest difference of a parameter": f"{difference:.0e}"}, difference <= 1e-9)


@claim(
    "EASGD (Zhang 2015)",
    "stable where Downpour diverges",
    "papers/easgd_2015_*",
    "Downpour learns at that rate with a period of 1, but it was not tuned for the period of 64.",
)
def easgd(quick: bool) -> Outcome:
    """In each seed, EASGD halves the loss of guessing, and Downpour exceeds it, though it learns with a period of 1."""
    steps = 192 if quick else 384
    elastic = [simulate("papers/easgd_2015_elastic", seed=seed, steps=steps)["loss"] for seed in seeds(quick)]
    downpour = [simulate("papers/easgd_2015_downpour", seed=seed, steps=steps)["loss"] for seed in seeds(quick)]
    control = simulate("papers/easgd_2015_downpour", period=1, steps=32)["loss"]
    holds = max(*elastic, control) < GUESSING_LOSS / 2 and min(downpour) > GUESSING_LOSS
    figures = {"loss at a period of 64": f"{mean(elastic):.2f}", "loss of Downpour": f"{mean(downpour):.0f}"}
    return Outcome(figures, holds, "at the one learning rate that we chose")


@claim(
    "ADPSGD (Jiang 2020)",
    "lower training loss than a constant period",
    "accuracy.periods",
    "The constant period averages equally often. The runs are short, and the constants of the method were not"
    " checked against the paper.",
)
def adpsgd_loss(quick: bool) -> Outcome:
    """The confidence interval of the ratio of losses is below 1."""
    if quick:
        ratios = {"digits": [_compare_periods_on_digits()[0]]}
    else:
        stored = read_stored("periods")
        ratios = {
            label: stored[f"{task}: loss of ADPSGD over constant period, median of seeds"]["ratios"]
            for task, label in (("mnist", "MNIST"), ("cifar10", "CIFAR-10"))
        }
    lower = [label for label, values in ratios.items() if confidence_limits(values)[1] < 1]
    figures = {f"loss over a constant period's, {label}": format_mean(values, 2) for label, values in ratios.items()}
    condition = "" if len(lower) == len(ratios) else f"on {', '.join(lower)} only"
    return Outcome(figures, bool(lower), condition)


@claim(
    "ADPSGD's speed",
    "up to 1.95x as fast as averaging every step",
    "accuracy.periods",
    "We derived the simulated links from the published speed-up, so a similar figure comes out by construction. It"
    " also compares equally many steps, not the time to the same loss.",
    Evidence.INSUFFICIENT,
)
def adpsgd_speed(quick: bool) -> Outcome:
    """The simulated speed-up is at least 1.46, the least published one at 10 Gbit/s."""
    if quick:
        _, speed_up = _compare_periods_on_digits()
    else:
        speed_up = read_stored("periods")["cifar10, 10 Gbit/s, ratio 1.26: speed-up over every step"]["value"]
    return Outcome({"simulated speed-up on fitted links": f"{speed_up:.2f}x"}, speed_up >= 1.46)


@cache
def _compare_periods_on_digits(steps: int = 200) -> tuple[float, float]:
    """Return ADPSGD's loss over that of a constant period with as many averagings, and its speed-up over period 1."""
    plan = partial(periods.Run, "digits", None, seed=0, steps=steps, settings=periods.TASKS["digits"])
    adaptive = plan(period=Adaptive())()
    averagings = [step for step, _, _ in adaptive["trace"]]
    constant = plan(period=partial(periods.spread, meetings=len(averagings), steps=steps))()
    every_step = steps * periods.seconds([1], 1, ratio=1.26, variance=False)
    speed_up = every_step / periods.seconds(averagings, steps, ratio=1.26, variance=True)
    return adaptive["loss"] / constant["loss"], speed_up


@claim(
    "FedAvg (McMahan 2017)",
    "the 2NN reaches 97 % on IID MNIST within 87 rounds",
    "papers/fedavg_2017_*",
    "Model, data and federation are those of the paper. We need about half of its rounds, and do not know why. The"
    " gain over FedSGD is not part of this row.",
)
def fedavg(quick: bool) -> Outcome:
    """No seed needs more rounds than published."""
    options: dict[str, Any] = {"data": require_data("mnist"), "rounds": 87}
    rounds = [
        cost_to_target(
            "papers/fedavg_2017_fed_avg", "step", lambda line: line["accuracy"] >= 0.97, seed=seed, **options
        )
        for seed in seeds(quick)
    ]
    if math.inf in rounds:
        return Outcome({"rounds to 97 %": "not reached"}, holds=False)
    return Outcome({"rounds to 97 %": format_mean(rounds, 0)}, max(rounds) <= 87)


@claim(
    "SCAFFOLD (Karimireddy 2020)",
    "more accurate than FedAvg if labels are skewed",
    "papers/scaffold_2020_*",
    "The published 1.4 points are those of 1,000 rounds on EMNIST, so our similar figure does not reproduce them.",
)
def scaffold(quick: bool) -> Outcome:
    """The interval of the gain in accuracy is above 0."""
    options: dict[str, Any] = {"data": require_data("mnist"), "rounds": 10 if quick else 30}
    gains = []
    for seed in seeds(quick):
        corrected = simulate("papers/scaffold_2020_scaffold", seed=seed, **options)
        baseline = simulate("papers/scaffold_2020_fed_avg", seed=seed, **options)
        gains.append(100 * (corrected["accuracy"] - baseline["accuracy"]))
    figures = {"points of accuracy above FedAvg": format_mean(gains, 1)}
    return Outcome(figures, confidence_limits(gains)[0] > 0, "in a short run on MNIST, with one learning rate for both")


CLAIMS = (dgd, easgd, adpsgd_loss, adpsgd_speed, fedavg, scaffold)
