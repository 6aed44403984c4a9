"""Scripts for one machine that are drawn from the usual ways to accumulate gradients."""

from __future__ import annotations

import linecache
import random
from contextlib import nullcontext
from textwrap import indent
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, IterableDataset

import quorate
from tests.loops.work.drawn_scripts import Decay

BATCH, EPOCHS, TOKENS = 2, 3, 6
_DRAWS = torch.Generator().manual_seed(0)
INPUTS = torch.randn(200, TOKENS, 8, generator=_DRAWS, dtype=torch.float64)
TARGETS = torch.randint(4, (200, TOKENS), generator=_DRAWS)
TARGETS[torch.arange(TOKENS) > torch.randint(TOKENS, (200, 1), generator=_DRAWS)] = -100  # padding


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


_OWN_ORDER = "shuffle=True, generator=torch.Generator().manual_seed(1)"
LOADERS = {
    "list": "list(rows.split(size))",
    "loader": "DataLoader(rows, size)",
    "own generator": f"DataLoader(rows, size, {_OWN_ORDER})",
    "processes": "DataLoader(rows, size, num_workers=1)",
    "stream": "DataLoader(Stream(rows), size)",
}
# The loop's header, and the condition of a step.
CADENCES = {
    "index": ("enumerate(data)", "(index + 1) % count == 0"),
    "from one": ("enumerate(data, 1)", "index % count == 0"),
    "from zero": ("enumerate(data)", "index % count == 0"),
    "short last group": ("enumerate(data)", "(index + 1) % count == 0 or index + 1 == length"),
    "over epochs": ("enumerate(data, epoch * length)", "(index + 1) % count == 0"),
    "hidden": ("enumerate(data)", "run.is_due(next(iter([index])), count)"),
    "inner loop": ("enumerate(data)", "True"),
}
# The loss of a micro-batch, and what precedes the step.
LOSSES = {
    "mean": ("run.loss(batch, 'mean') / count", ""),
    "constant": ("run.loss(batch, 'mean')", "for each in model.parameters(): each.grad /= count"),
    "tokens": ("run.loss(batch, 'sum')", "for each in model.parameters(): each.grad.mul_(1 / run.take_tokens())"),
}
SCHEDULERS = {"of PyTorch": "LambdaLR(optimizer, lambda step: 0.99**step)", "own class": "Decay(optimizer)"}


class Habits(NamedTuple):
    """`count` micro-batches make a step, and an epoch has `length` of them."""

    cadence: str = "index"
    loader: str = "list"
    loss: str = "mean"
    count: int = 4
    length: int = 32
    clips: str = "never"
    scheduler: str = "of PyTorch"
    schedules_each_batch: bool = False
    has_scaler: bool = False
    zeroes_first: bool = False
    period: int = 1000
    optimizer: str = "SGD"

    @classmethod
    def draw(cls, seed):
        draws = random.Random(seed)
        cadence = list(CADENCES)[seed % len(CADENCES)]
        count = draws.choice([2, 3, 4, 5, 8])
        length = 7 * count + draws.choice([0, 1, count - 1])
        loss = draws.choice(list(LOSSES))
        is_plain = cadence in ("index", "short last group")
        return cls(
            *(cadence, draws.choice(list(LOADERS)), loss, count, length),
            *(
                draws.choice(["never", "the step", "each batch"][: 2 + (loss == "mean")]),
                draws.choice(list(SCHEDULERS)),
            ),
            *(draws.random() < 0.4, loss == "mean" and draws.random() < 0.3, is_plain and draws.random() < 0.3),
            *(draws.choice([1000, 5 * count + 1]), draws.choice(["SGD", "AdamW"])),
        )

    def write(self):
        header, condition = CADENCES[self.cadence]
        loss, scaling = LOSSES[self.loss]
        is_inner = self.cadence == "inner loop"
        micro = f"""
{"if index % count == 0: optimizer.zero_grad()" if self.zeroes_first else ""}
scaler.scale({loss}).backward()
{"nn.utils.clip_grad_norm_(model.parameters(), 1e9)" if self.clips == "each batch" else ""}
"""
        if is_inner:
            micro = f"\nfor batch in split_step(batch.split(BATCH)):{indent(micro, '    ')}"
        return f"""
count, length = {self.count}, {self.length}
rows = torch.arange(BATCH * length)
size = BATCH * {self.count if is_inner else 1}
data = {LOADERS[self.loader]}
scheduler = {SCHEDULERS[self.scheduler]}
scaler = torch.amp.GradScaler("cpu", enabled={self.has_scaler})
seen = steps = 0
with distribute(model, optimizer):
    for epoch in range(EPOCHS):
        for index, batch in split({header}):
            {indent(micro, " " * 12)}
            seen += 1
            if {condition}:
                {scaling}
                {"scaler.unscale_(optimizer)" if self.clips == "the step" else ""}
                {"nn.utils.clip_grad_norm_(model.parameters(), 0.1)" if self.clips == "the step" else ""}
                run.step(scaler)
                {"" if self.zeroes_first else "optimizer.zero_grad()"}
                {"" if self.schedules_each_batch else "scheduler.step()"}
                steps += 1
                run.rates[steps] = optimizer.param_groups[0]["lr"]
            {"scheduler.step()" if self.schedules_each_batch else ""}
            if index % {self.period} == {self.period - 1}:
                run.events.append(index)
        run.events.append((seen, steps, round(optimizer.param_groups[0]["lr"], 12)))
"""


class Run:
    """A linear model that classifies the tokens of padded texts."""

    def __init__(self, optimizer="SGD", pause=lambda: None):
        torch.manual_seed(0)
        self.model = nn.Linear(8, 4, dtype=torch.float64)
        settings = {"momentum": 0.9} if optimizer == "SGD" else {}
        self.optimizer = getattr(torch.optim, optimizer)(self.model.parameters(), 0.01, **settings)
        self.model.register_forward_hook(lambda *_: pause() and None)
        self._tokens = []
        self._is_taken = False
        self.batches = []
        self.rates = {}
        self.events = []

    @staticmethod
    def is_due(index, count):
        return not (index + 1) % count

    def loss(self, rows, reduction):
        if self._is_taken:
            self._tokens.clear()
            self._is_taken = False
        self._tokens.append(int((TARGETS[rows] >= 0).sum()))
        loss = functional.cross_entropy(
            self.model(INPUTS[rows]).flatten(0, 1), TARGETS[rows].flatten(), reduction=reduction
        )
        loss.register_hook(lambda _: self.batches.append(rows.tolist()))  # which a repeat does not call
        return loss

    def take_tokens(self):
        self._is_taken = True
        return sum(self._tokens)

    def step(self, scaler):
        scaler.step(self.optimizer)
        scaler.update()

    def get_weights(self):
        return nn.utils.parameters_to_vector(self.model.parameters()).tolist()


def run_text(text, distribute=None, run=None):
    """Run a script, plainly if `distribute` is None, and return what it has done."""
    file = f"accumulating-{hash(text)}.py"
    linecache.cache[file] = (len(text), None, text.splitlines(keepends=True), file)
    run = run or Run()
    names = globals() | {"run": run, "model": run.model, "optimizer": run.optimizer}
    names["split"] = names["split_step"] = iter
    names["distribute"] = distribute or (lambda *_: nullcontext())
    if distribute is not None:
        names |= {"split": quorate.split_work, "split_step": quorate.split_step}
    exec(compile(text, file, "exec"), names)
    return SimpleNamespace(weights=run.get_weights(), batches=run.batches, rates=run.rates, events=run.events)


def run_script(habits, distribute=None, pause=lambda: None):
    return run_text(habits.write(), distribute, Run(habits.optimizer, pause))


def require_one_machines_schedule(plain, run):
    assert run.events == plain.events
    assert run.rates == pytest.approx({step: plain.rates[step] for step in run.rates}, rel=1e-9)


def require_one_machines_model(plain, run, tolerance=1e-7):
    require_one_machines_schedule(plain, run)
    assert len(run.rates) == len(plain.rates)
    assert run.weights == pytest.approx(plain.weights, abs=tolerance)


__all__ = ["DataLoader", "Decay", "LambdaLR"]  # for the scripts
