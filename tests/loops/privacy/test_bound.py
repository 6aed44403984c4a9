"""Drawn models, losses and collate functions: one person moves the sum by at most the clipping norm, or it is refused.

SEEDS="0 500" chooses other cases. With `-s`, the test prints how many of them were refused.
"""

from __future__ import annotations

import os
import random
from collections import Counter

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

from quorate.core.errors import QuorateError
from tests.loops.privacy.sums import clip_by_loop, take_sums

SEEDS = range(*map(int, os.environ.get("SEEDS", "0 6").split()))
PEOPLE, STEPS, NORM = 6, 3, 0.5
RARE = 2  # the class of one person


def couple(kind, state, x, y):
    """Return inputs (n, ...) that depend on other rows, in one of the ways in which a script can do that."""
    if kind == "centre":
        return x - x.mean(0)
    if kind == "roll":
        return x + x.roll(1, 0).detach()
    if kind == "rare":
        return x * (1 - 2 * (y == RARE).any().float())
    if kind == "rare branch":
        return -x if (y == RARE).any() else x
    if kind == "item":
        return x / x.detach().abs().max().item()
    if kind == "numpy":
        return x * float(np.cos(x.detach().numpy().sum()))
    if kind == "size":
        return x * (-1) ** len(x)
    if kind == "first":
        return x - 50 * state.setdefault("first", float(x.detach().mean()))
    if kind == "rare state":  # which shows in no row of another class
        previous = state.get("rare", 0)
        state["rare"] = float(x.detach().mean()) if (y == RARE).any() else previous
        return x - 50 * previous * (y == 1).view(-1, *[1] * (x.dim() - 1))
    previous = state.get("last", 0)
    state["last"] = x.detach().mean() if kind == "last tensor" else float(x.detach().mean())
    return x - 50 * previous


COUPLINGS = ("centre", "roll", "rare", "rare branch", "item", "numpy", "size", "first", "last tensor", "last number")
COUPLINGS += ("rare state",)
OF_LISTS = {
    "largest": lambda x, labels: x * (-1) ** (max(labels) == RARE),
    "branch": lambda x, labels: -x if RARE in labels else x,
    "longest": lambda x, labels: x * (1, 1, 1, -1, 5)[x.shape[1]],
}
PLACES = ("collate", "loop", "model", "global", "loss")
PAIRWISE = {
    "Cox": lambda z, y: ((z[:, 0].logcumsumexp(0) - z[:, 0]) * (y == RARE)).mean(),
    "contrastive": lambda z, y: functional.cross_entropy(z @ z.detach().T, torch.arange(len(z))),
    "weights of the batch": lambda z, y: nn.CrossEntropyLoss(1 / (1 + y.bincount(minlength=3).float()))(z, y),
    "hardest": lambda z, y: functional.cross_entropy(z, y, reduction="none").max(),
}
LOSSES = (
    functional.cross_entropy,
    lambda z, y: -z.log_softmax(1)[torch.arange(len(y)), y].mean(),
    lambda z, y: (z - functional.one_hot(y, 3)).square().sum() / len(y),
    lambda z, y: functional.cross_entropy(z, y, torch.tensor([1.0, 2.0, 20.0])),
)
BODIES = (
    lambda: nn.Linear(2, 4),
    lambda: nn.Sequential(nn.Linear(2, 4), nn.LayerNorm(4), nn.ReLU(inplace=True)),
    lambda: nn.Sequential(nn.Linear(2, 4), nn.PReLU(), nn.Linear(4, 4)),
    lambda: nn.GRU(2, 4, batch_first=True),
)


class Case:
    def __init__(self, seed):
        draws = random.Random(seed)
        self.seed = seed
        self.body = draws.choice(BODIES)
        self.loss = draws.choice(LOSSES)
        self.place = draws.choice([None, None, "pairwise", "padding", "list", *PLACES])
        self.kind = draws.choice(list({"pairwise": PAIRWISE, "list": OF_LISTS}.get(self.place, COUPLINGS)))
        self.first = draws.randrange(STEPS)  # the step from which on the rows are coupled
        self.sorts = draws.random() < 0.3
        is_ragged = self.place == "padding" or draws.random() < 0.5
        generator = torch.Generator().manual_seed(seed)
        rare = draws.randrange(PEOPLE)
        most_rows = draws.choice([1, 1, 3])
        self.people = []
        for person in range(PEOPLE):
            size = 30 if person == rare else 1
            lengths = [draws.randint(1, 4) if is_ragged else 3 for _ in range(draws.randint(1, most_rows))]
            label = RARE if person == rare else draws.randrange(2)
            self.people.append([(size * torch.randn(each, 2, generator=generator), label) for each in lengths])

    def write(self):
        """Return a new model, loss and collate function."""
        case = self
        state = {"step": 0}

        def mix(place, x, y, own=state):
            return couple(case.kind, own, x, y) if place == case.place and state["step"] >= case.first else x

        class Model(nn.Module):
            def __init__(self):
                super().__init__()
                self.body = case.body()
                self.head = nn.Linear(4, 3)

            def forward(self, x, mask, y):
                hidden = self.body(x)
                hidden = hidden[0] if isinstance(hidden, tuple) else hidden
                hidden = hidden.mean(1) if case.place == "padding" else (hidden * mask[..., None]).sum(1)
                return self.head(mix("global", mix("model", hidden, y, vars(self)), y))

        def collate(rows):
            rows = sorted(rows, key=lambda row: -len(row[0])) if case.sorts else rows
            x = pad_sequence([row[0] for row in rows], batch_first=True)
            y = torch.tensor([row[1] for row in rows])
            has_list = case.place == "list" and case.kind != "longest"
            return mix("collate", x, y), (x != 0).any(2), y, *[y.tolist()] * has_list

        def compute_loss(model, batch, step):
            state["step"] = step
            x, mask, y, *_ = batch
            if case.place == "list" and step >= case.first:
                x = OF_LISTS[case.kind](x, batch[-1])
            outputs = mix("loss", model(mix("loop", x, y), mask, y), y)
            if case.place == "pairwise" and step >= case.first:
                return case.loss(outputs, y) + PAIRWISE[case.kind](outputs, y)
            return case.loss(outputs, y)

        torch.manual_seed(self.seed)
        return Model(), compute_loss, collate

    def list_rows(self, without=None):
        people = [each for number, each in enumerate(self.people) if number != without]
        return [row for each in people for row in each], [number for number, each in enumerate(people) for _ in each]

    def take_sums(self, without=None):
        """Return the sums before any refusal."""
        model, compute_loss, collate = self.write()
        rows, people = self.list_rows(without)
        sums = []
        try:
            for total, _ in take_sums(model, compute_loss, rows, collate, people, STEPS, NORM):
                sums.append(total)
        except QuorateError:
            if self.place is None:
                raise
        return sums


def find_largest_move(case, sums):
    others = [case.take_sums(without) for without in range(PEOPLE) if sums]
    return max(
        (float((one - other).norm()) for each in others for one, other in zip(sums, each, strict=False)), default=0
    )


@pytest.mark.promise
def test_no_person_moves_a_sum_by_more_than_the_clipping_norm():
    outcomes = Counter()
    broken = []
    for seed in SEEDS:
        case = Case(seed)
        sums = case.take_sums()
        outcomes[case.place is not None, len(sums)] += 1
        if (move := find_largest_move(case, sums)) > NORM * (1 + 1e-4):
            broken.append((seed, case.place, case.kind, case.first, move))
        if case.place is None and case.loss is not LOSSES[-1]:
            model, compute_loss, collate = case.write()
            rows, people = case.list_rows()
            expected = clip_by_loop(model, compute_loss, rows, collate, people, max_norm=NORM)
            torch.testing.assert_close(sums[-1], expected, rtol=1e-3, atol=1e-4)
    print("cases by (couples rows, steps that were sent):", sorted(outcomes.items()))
    assert not broken
