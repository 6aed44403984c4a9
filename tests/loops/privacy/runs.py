"""Parties with `privacy` on a virtual clock, and what their server reads."""

from __future__ import annotations

import json
from collections import Counter
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import numpy
import torch
from opacus.accountants import PRVAccountant
from opacus.accountants.analysis.prv import Domain
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import quorate
from quorate.loops.federation.parties.adder import Adder
from quorate.loops.privacy import noisy_gradients

INPUTS = 6
DELTA = 1e-5
PRECISION = 0.005  # of the outside accountant


class _Accountant(PRVAccountant):
    """Has a domain for an epsilon of up to 3, since Opacus takes seconds to find the smallest one."""

    def _get_domain(self, prvs, num_self_compositions, eps_error, delta_error):
        mesh = eps_error / numpy.sqrt(sum(num_self_compositions) * numpy.log(12 / delta_error) / 2)
        return Domain.create_aligned(-7.0, 7.0, mesh)


@cache
def compute_outside_epsilon(steps):
    """Return Opacus's epsilon, to `PRECISION`, for triples of noise multiplier, sampling rate and number."""
    accountant = _Accountant()
    accountant.history = list(steps)
    with numpy.errstate(divide="ignore"):  # for a rate of 1
        return accountant.get_epsilon(DELTA, eps_error=PRECISION) - PRECISION


def add_up(charges):
    """Return that epsilon for the lines of a ledger."""
    steps = Counter()
    for each in charges:
        steps[each["noise_multiplier"], each.get("drawn", 1) / each.get("among", 1)] += each.get("times", 1)
    return compute_outside_epsilon(tuple((*each, times) for each, times in steps.items()))


def make_rows(party, rows, inputs=INPUTS):
    draws = torch.Generator().manual_seed(party)
    x = torch.randn(rows, inputs, generator=draws) + 0.3 * party
    return x, (x[:, 0] > x[:, 1]).long()


def train(machine, federation, data=None, batch=40, epochs=4, privacy=(), loss=None, lr=0.5, **settings):
    """Run the script of one machine; `settings` may have `make_model`, `after_step` and `after_epoch`."""
    x, y = make_rows(machine.number, 40) if data is None else data
    model = settings.pop("make_model", lambda: nn.Linear(x.shape[1], 2))()
    after_step = settings.pop("after_step", lambda run: None)
    after_epoch = settings.pop("after_epoch", lambda run: None)
    loss = loss or (lambda model, x, y: functional.cross_entropy(model(x), y))
    optimizer = torch.optim.SGD(model.parameters(), lr)
    loader = DataLoader(TensorDataset(x, y), batch, shuffle=True)
    run = SimpleNamespace(model=model, machine=machine, batches=[], gradients=[], x=x, y=y)
    privacy = quorate.DifferentialPrivacy(**{"epsilon": 1.0, "delta": DELTA, **dict(privacy)})
    settings = {"scheduler": [], "sampler": [], "scaler": [], "workers": 3, "samples": len(x)} | settings
    with quorate.distributed(model, optimizer, "auto", federation=federation, privacy=privacy, **settings):
        for _ in range(epochs):
            for inputs, targets in quorate.split_work(loader):
                machine.sleep(0.1)
                run.batches.append(inputs)
                optimizer.zero_grad()
                loss(model, inputs, targets).backward()
                run.gradients.append(torch.cat([each.grad.flatten() for each in model.parameters()]))
                optimizer.step()
                after_step(run)
            after_epoch(run)
    return run


def start(world, parties=3, **settings):
    return [world.start(train, party, workers=parties, **settings) for party in range(parties)]


def watch_sums(monkeypatch):
    """Return a list that gets each step's sum as the server opens it, in units of the clipping norm."""
    opened = []
    spacings = {}
    choose_grid = noisy_gradients.choose_grid
    add = Adder.add

    def note_grid(plan, terms, honest):
        grid = choose_grid(plan, terms, honest)
        spacings[terms] = (grid.spacing / plan.settings.max_grad_norm, plan.release.noise_multiplier)
        return grid

    def note_sum(self, received, needs_all=False):
        found = yield from add(self, received, needs_all)
        term = next(iter(received.values())).term
        if found is not None and term.noise is not None:
            spacing, multiplier = spacings[term.noise.fewest]
            values = found.values.double() * spacing
            opened.append(SimpleNamespace(values=values, parties=len(found.workers), multiplier=multiplier))
        return found

    monkeypatch.setattr(noisy_gradients, "choose_grid", note_grid)
    monkeypatch.setattr(Adder, "add", note_sum)
    return opened


def read_charges(party, folder=Path()):
    lines = (folder / f"w{party}-home/privacy.jsonl").read_text().splitlines()
    return [each for each in map(json.loads, lines) if "round" in each]
