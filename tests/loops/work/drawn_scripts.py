"""Scripts for one machine that are drawn from common habits and loaders, and their comparison with one process.

Each sample is its own number, so a script can tell what it has trained on. The numbers from `SAMPLES` on are held out.
"""

from __future__ import annotations

import linecache
import random
from collections import Counter
from contextlib import nullcontext
from itertools import islice
from textwrap import indent
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler

import quorate

SAMPLES, BATCH, EPOCHS = 96, 2, 3
BATCHES = SAMPLES // BATCH
IDS = torch.arange(SAMPLES + 16)


class Shuffling(IterableDataset):
    def __init__(self, draws):
        self.draws = draws

    def __iter__(self):
        return iter(IDS[self.draws.sample(range(SAMPLES), SAMPLES)])


class Moving(DataLoader):
    def __iter__(self):
        return (each.long() for each in super().__iter__())


class Resumable(DataLoader):
    given = resume_at = 0

    def __iter__(self):
        self.given, self.resume_at = self.resume_at, 0
        for batch in islice(super().__iter__(), self.given, None):
            self.given += 1
            yield batch

    def state_dict(self):
        return {"given": self.given}

    def load_state_dict(self, state):
        self.resume_at = state["given"]


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from self.loader


def log_every(loader, run):
    for batch in loader:
        before = run.iterations
        yield batch
        assert run.iterations > before


class Decay:
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.calls = 0

    def step(self):
        self.calls += 1
        self.optimizer.param_groups[0]["lr"] = 0.01 * 0.99**self.calls


SHUFFLED = "DataLoader(IDS[:SAMPLES], BATCH, shuffle=True"
LOADERS = {
    "list": ("list(IDS[:SAMPLES].split(BATCH))", "data"),
    "loader": (f"{SHUFFLED})", "data"),
    "own generator": (f"{SHUFFLED}, generator=torch.Generator().manual_seed(rank))", "data"),
    "sampler": ("DataLoader(IDS, BATCH, sampler=SubsetRandomSampler(range(SAMPLES)))", "data"),
    "subclass": ("Moving(IDS[:SAMPLES], BATCH, shuffle=True)", "data"),
    "stateful": ("Resumable(IDS[:SAMPLES], BATCH, shuffle=True)", "data"),
    "wrapper": (f"Wrapper({SHUFFLED}))", "data"),
    "stream": ("DataLoader(Shuffling(random), BATCH)", "data"),
    "stream with own generator": ("DataLoader(Shuffling(random.Random(rank)), BATCH)", "data"),
    "generator": (f"{SHUFFLED})", "log_every(data, run)"),
    "offsets": ("range(0, SAMPLES, BATCH)", "data"),
}
SCHEDULERS = {
    "of PyTorch": ("LambdaLR(optimizer, lambda step: 0.99**step)", "scheduler.step()"),
    "own class": ("Decay(optimizer)", "scheduler.step()"),
    "own counter": ("None", "optimizer.param_groups[0]['lr'] = 0.01 * 0.99**done"),
}


class Habits(NamedTuple):
    loader: str
    scheduler: str
    has_index: bool
    accumulation: int
    period: int
    averages: bool
    in_function: bool
    skips: bool
    stops: str

    @classmethod
    def draw(cls, seed):
        draws = random.Random(seed)
        loader = list(LOADERS)[seed % len(LOADERS)]
        flags = [draws.random() < 0.5 for _ in range(3)]
        has_index = flags[0] or loader == "offsets"
        return cls(
            *(loader, draws.choice(list(SCHEDULERS)), has_index, draws.choice([1, 1, 2]), draws.choice([5, 7, 11, 20])),
            *(*flags[1:], draws.random() < 0.3, draws.choice(["never", "never", "by validation", "by rank"])),
        )

    def write(self):
        data, iterable = LOADERS[self.loader]
        scheduler, schedule = SCHEDULERS[self.scheduler]
        header = (
            f"for index, batch in split(enumerate({iterable}))" if self.has_index else f"for batch in split({iterable})"
        )
        body = f"""
data = {data}
scheduler = {scheduler}
average = AveragedModel(model)
done = micro = 0
with distribute(model, optimizer):
    for epoch in range(EPOCHS):
        model.train()
        total = 0
        {header}:
            {"batch = IDS[batch : batch + BATCH]" if self.loader == "offsets" else ""}
            run.iterations += 1
            {"if 41 in batch: run.seen += batch.tolist(); continue" if self.skips else ""}
            run.backward(batch)
            total += len(batch)
            {"micro = index + 1" if self.has_index else "micro += 1"}
            if micro % {self.accumulation} == 0:
                run.step()
                done += 1
                {schedule}
                {"average.update_parameters(model)" if self.averages else ""}
                run.rates[done] = optimizer.param_groups[0]["lr"]
                if done % {self.period} == 0:
                    run.events.append(("save", done))
                    run.saved[done] = model.state_dict()["weight"].tolist()
        model.eval()
        run.events.append(("epoch", done, total / SAMPLES, int(average.n_averaged)))
        run.validations.append(float(model(torch.randn(1, 64)).detach()))
        {"if epoch and run.validations[-1] > run.validations[-2]: break" if self.stops == "by validation" else ""}
        {"if epoch == 1 and rank == 1: break" if self.stops == "by rank" else ""}
"""
        return f"def main():{indent(body, '    ')}\nmain()" if self.in_function else body


class Run:
    """A training whose gradients are noise."""

    def __init__(self, pause):
        self.model = nn.Linear(64, 1)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        self._pause = pause
        self._computed = []
        self.iterations = 0
        self.seen = []
        self.rates = {}
        self.saved = {}
        self.events = []
        self.validations = []

    def backward(self, batch):
        loss = self.model(torch.randn(64))
        loss.register_hook(lambda _: self._computed.append(batch))  # which a repeat does not call
        loss.backward()

    def step(self):
        if self._computed:
            self._pause()
        self.seen += [each for batch in self._computed for each in batch.tolist()]
        self._computed.clear()
        self.optimizer.step()
        self.optimizer.zero_grad()


def run_script(habits, rank=0, distribute=None, pause=lambda: None):
    """Run a script, plainly if `distribute` is None, and return what it has done."""
    text = habits.write()
    file = f"drawn-{hash(habits)}.py"
    linecache.cache[file] = (len(text), None, text.splitlines(keepends=True), file)
    run = Run(pause)
    names = globals() | {"run": run, "model": run.model, "optimizer": run.optimizer, "rank": rank}
    names["split"] = iter if distribute is None else quorate.split_work
    names["distribute"] = distribute or (lambda *_: nullcontext())
    exec(compile(text, file, "exec"), names)
    kept = ("iterations", "seen", "rates", "saved", "events", "validations")
    return SimpleNamespace(weights=run.model.weight.tolist(), **{name: getattr(run, name) for name in kept})


def require_one_machines_results(habits, runs, gain, is_group, follows_speeds=False):
    """Compare the workers' runs of a script with its run in one process.

    `follows_speeds`: a process that the machine happens to slow down may leave a part of its batches to the others.
    """
    plain = run_script(habits._replace(stops="never", skips=False))
    first = runs[0]
    epochs = len(first.validations)
    for run in runs:
        assert run.rates == pytest.approx(
            {count: plain.rates[count] for count in run.rates}, rel=0.1 * habits.skips + 1e-6
        )
        if not habits.skips:
            assert run.events == plain.events[: len(run.events)]
            assert run.events[-1][0] == "epoch"
    counts = Counter(each for run in runs for each in run.seen)
    assert max(counts) < SAMPLES
    if gain > 1 and not habits.skips:
        assert len(first.seen) < 0.85 * epochs * SAMPLES
    if not is_group:
        return
    assert all(each.weights == first.weights for each in runs)
    if not habits.skips:
        assert all(each == first.saved[count] for run in runs for count, each in run.saved.items())
    staying = [each for rank, each in enumerate(runs) if habits.stops != "by rank" or rank != 1]
    assert all(each.validations == first.validations for each in staying)
    assert runs[1].validations[:2] == first.validations[:2]
    assert epochs == EPOCHS or habits.stops == "by validation"
    if habits.stops != "by rank":
        assert len(counts) == SAMPLES
    if habits.stops != "by rank" and not follows_speeds:
        assert min(counts.values()) >= epochs
        assert max(counts.values()) <= min(counts.values()) + 2 * epochs, sorted(counts.values())


__all__ = ["AveragedModel", "LambdaLR", "SubsetRandomSampler"]  # for the scripts
