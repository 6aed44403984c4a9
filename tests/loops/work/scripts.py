"""Scripts for one machine with `split_work`. Each runs plainly without arguments, and returns what it has done."""

from __future__ import annotations

import io
from contextlib import nullcontext
from types import SimpleNamespace

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset
from tqdm import tqdm

import quorate

STREAM = {"program": "streaming_sgd", "fragments": 1, "adaptive_rate": True, "codec": "identity"}


def plainly(*_, **__):
    return nullcontext()


class Noise:
    """A training whose gradients are pure noise, so n workers are worth nearly n. One weight only decays."""

    def __init__(self, rank, steps, pause=lambda: None, kind=torch.optim.AdamW, **settings):
        self.model = nn.ParameterList([torch.zeros(512), torch.ones(1)])
        self.optimizer = kind(self.model.parameters(), 0.01, **{"weight_decay": 1.0} | settings)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda n: max(0.5, 1 - n / steps / 2))
        self._generator = torch.Generator().manual_seed(rank)
        self._pause = pause
        self.events = []
        self.made = 0

    def backward(self, drift=0.0):
        """Return whether the gradient was computed, as it is not in a repeat."""
        state = self._generator.get_state()
        noise = torch.randn(512, generator=self._generator) + drift
        loss = self.model[0] @ noise + 0 * self.model[1]
        computed = []
        loss.register_hook(computed.append)
        loss.backward()
        if not computed:
            self._generator.set_state(state)
        return bool(computed)

    def step(self, drift=0.0):
        is_computed = self.backward(drift)
        if is_computed:
            self._pause()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()
        self.made += is_computed
        return is_computed

    def note(self, *event):
        self.events.append((*event, self.scheduler.last_epoch))

    def save_if_due(self, done, every=23):
        if not done % every:
            self.note("save", done)

    def report(self, **more):
        self.note("end")
        return SimpleNamespace(events=self.events, made=self.made, decayed=self.model[1].item(), **more)


def count_steps(rank=0, distribute=plainly, pause=lambda: None):
    run = Noise(rank, 80, pause)
    options = SimpleNamespace(interval=17)
    with distribute(run.model, run.optimizer, steps=80, scheduler=run.scheduler):
        bar = tqdm(quorate.split_work(range(80)), file=io.StringIO())
        for step in bar:
            if step > 0 and step % options.interval == 0:
                run.note("validate", step)
            run.step()
            done = step + 1
            run.save_if_due(done)
            if step in (31, 32):
                run.note("sample", step)
    run.note(step, type(step), bar.n == bar.total)
    return run.report()


class Rows(Dataset):
    def __init__(self):
        self.loaded = []

    def __len__(self):
        return 122

    def __getitem__(self, index):
        self.loaded.append(index)
        return index


def accumulate_in_epochs(rank=0, distribute=plainly, pause=lambda: None):
    run = Noise(rank, 62, pause)
    loader = DataLoader(Rows(), batch_size=2)
    seen = []
    with distribute(run.model, run.optimizer, steps=62, scheduler=run.scheduler):
        for epoch in range(2):
            bar = tqdm(loader, file=io.StringIO())
            for index, batch in quorate.split_work(enumerate(bar, 1)):
                if run.backward():
                    seen += batch.tolist()
                if index % 2 == 0 or index == len(loader):
                    run.step()
                if (epoch * len(loader) + index) % 25 == 0:
                    run.note("validate", index)
            run.note("epoch", bar.n)
    later = seen[4:]  # a federation compares its samples within the first step
    assert loader.dataset.loaded[-len(later) :] == later
    assert len(loader.dataset.loaded) <= len(seen) + 3 * 8  # a federation reads the compared samples thrice
    return run.report(seen=seen)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(41))


def read_a_stream(rank=0, distribute=plainly, pause=lambda: None):
    run = Noise(rank, 82, pause)
    seen = []
    with distribute(run.model, run.optimizer, scheduler=run.scheduler):
        for _ in range(2):
            for batch in quorate.split_work(DataLoader(Stream())):
                if run.step():
                    seen += batch.tolist()
            run.note("epoch")
    return run.report(seen=seen)


ALL = (count_steps, accumulate_in_epochs, read_a_stream)
