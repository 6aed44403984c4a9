"""Each row's clipped gradient, against a plain loop over the rows; and the losses for which there is none."""

from __future__ import annotations

import copy
from contextlib import ExitStack

import pytest
import torch
from opacus.layers import DPLSTM
from torch import nn
from torch.nn import functional

from quorate.core.errors import QuorateError
from quorate.loops.privacy.batches import Draw
from quorate.loops.privacy.row_gradients import RowGradients, require_supported_model

ROWS = 6
WEIGHTS = torch.tensor([0.2, 1.0, 5.0])


class Scale(nn.Module):
    def __init__(self):
        super().__init__()
        self.factor = nn.Parameter(torch.rand(4))

    def forward(self, x):
        return x * self.factor


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = DPLSTM(2, 3, batch_first=True)

    def forward(self, x):
        return self.lstm(x.view(len(x), 2, 2))[0][:, -1]


class Centred(nn.Module):
    def forward(self, x):
        return x - x.mean(0)


MODELS = {
    "in place": lambda: nn.Sequential(nn.Linear(4, 5), nn.ReLU(inplace=True), nn.LayerNorm(5), nn.Linear(5, 3)),
    "own layer": lambda: nn.Sequential(Scale(), nn.Linear(4, 3)),
    "convolution": lambda: nn.Sequential(nn.Unflatten(1, (1, 4)), nn.Conv1d(1, 1, 2), nn.Flatten()),
    "recurrent": Recurrent,
}
# Each loss, and the sum of its terms for one row.
LOSSES = {
    "plain": (functional.cross_entropy, functional.cross_entropy),
    "class weights": (
        lambda z, y: functional.cross_entropy(z, y, WEIGHTS),
        lambda z, y: functional.cross_entropy(z, y, WEIGHTS, reduction="sum"),
    ),
    "ignored": (
        lambda z, y: functional.cross_entropy(z, y, ignore_index=0),
        lambda z, y: functional.cross_entropy(z, y, ignore_index=0, reduction="sum"),
    ),
    "smoothed": (
        lambda z, y: functional.cross_entropy(z, y, label_smoothing=0.1),
        lambda z, y: functional.cross_entropy(z, y, label_smoothing=0.1) / 0.9,
    ),
    "own mask": (lambda z, y: (z[:, 0].square() * y).sum() / y.sum(), lambda z, y: (z[:, 0].square() * y).sum()),
    "two means": (lambda z, y: functional.cross_entropy(z, y) + 0.3 * z.square().mean(),) * 2,
    "squares": (lambda z, y: 0.5 * functional.mse_loss(z, torch.ones_like(z)), lambda z, y: (z - 1).square().sum()),
}


def make_batch():
    torch.manual_seed(0)
    return torch.randn(ROWS, 4), torch.arange(ROWS) % 3


def take(model, step, people=range(ROWS), max_norm=0.8, is_empty=False, trained=None):
    with ExitStack() as stack:
        rows = RowGradients(model, trained or list(model.parameters()), max_norm, stack)
        rows.begin(Draw(torch.tensor(list(people)), is_empty))
        step()
        return rows.take().float()


def clip_by_loop(model, loss, x, y, groups, max_norm):
    total = 0
    for rows in groups:
        model.zero_grad()
        (sum(loss(model(x[[row]]), y[[row]]) for row in rows) / len(rows)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        total = total + torch.cat([each.grad.flatten() for each in model.parameters()])
    return total


@pytest.mark.promise
@pytest.mark.parametrize("max_norm", [0.1, 100.0])
@pytest.mark.parametrize(
    ("model", "loss"), [*((each, "plain") for each in MODELS), *(("in place", each) for each in LOSSES)]
)
def test_the_sum_is_that_of_a_loop_over_single_rows(model, loss, max_norm):
    x, y = make_batch()
    model = MODELS[model]()
    require_supported_model(model)
    before = copy.deepcopy(model)
    of_batch, of_row = LOSSES[loss]
    found = take(model, lambda: of_batch(model(x), y).backward(), max_norm=max_norm)
    expected = clip_by_loop(before, of_row, x, y, [[row] for row in range(ROWS)], max_norm)
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-4)
    assert [set(vars(each)) for each in model.modules()] == [set(vars(each)) for each in before.modules()]


def test_a_person_has_the_clipped_mean_of_their_rows():
    x, y = make_batch()
    model = MODELS["in place"]()
    found = take(model, lambda: functional.cross_entropy(model(x), y).backward(), [0, 1, 0, 2, 0, 1])
    expected = clip_by_loop(model, functional.cross_entropy, x, y, [[0, 2, 4], [1, 5], [3]], 0.8)
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-4)


def test_a_row_with_nan_and_the_row_of_an_empty_draw_count_as_zero():
    x, y = make_batch()
    x[0, 0] = torch.nan
    model = nn.Linear(4, 3)
    found = take(model, lambda: functional.cross_entropy(model(x), y).backward())
    expected = clip_by_loop(model, functional.cross_entropy, x, y, [[row] for row in range(1, ROWS)], 0.8)
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-4)
    assert not take(model, lambda: functional.cross_entropy(model(x[1:2]), y[1:2]).backward(), [0], is_empty=True).any()


def twice(model, x, y):
    for _ in range(2):
        functional.cross_entropy(model(x), y).backward()


REFUSED = {
    "Cox": (lambda m, x, y: (m(x)[:, 0].logcumsumexp(0).flip(0).cumsum(0)).mean(), "several rows"),
    "contrastive": (lambda m, x, y: functional.cross_entropy(m(x) @ m(x).T, torch.arange(ROWS)), "several rows"),
    "batch statistics": (lambda m, x, y: functional.cross_entropy(Centred()(m(x)), y), "several rows"),
    "root": (lambda m, x, y: m(x).square().mean().sqrt(), "function of a batch's mean"),
    "further sum": (lambda m, x, y: functional.cross_entropy(m(x), y) + m(x).square().sum(), "adds a sum"),
    "plain sum": (lambda m, x, y: m(x).square().sum(), "can't see the mean"),
    "penalty": (lambda m, x, y: functional.cross_entropy(m(x), y) + m.weight.square().sum(), "belongs to no row"),
    "personal head": (lambda m, x, y: functional.cross_entropy(nn.Linear(3, 3)(m(x)), y), "no personal layer"),
    "other rows": (lambda m, x, y: functional.cross_entropy(m(x[:2]), y[:2]), "has drawn 6 rows"),
    "unused pass": (lambda m, x, y: [m(x), functional.cross_entropy(m(x), y)][1], "no part of the loss"),
    "evaluation mode": (lambda m, x, y: functional.cross_entropy(m.eval()(x), y), "evaluation mode"),
    "uneven means": (lambda m, x, y: functional.cross_entropy(m(x), y, WEIGHTS) + m(x).mean(), "batch to batch"),
    "accumulation": (twice, "one call of `backward"),
}


@pytest.mark.promise
@pytest.mark.parametrize("name", REFUSED)
def test_a_loss_without_separate_rows_is_refused(name):
    x, y = make_batch()
    model = nn.Linear(4, 3)
    loss, problem = REFUSED[name]
    with pytest.raises(QuorateError, match=problem):
        take(model, lambda: loss(model, x, y).backward())


@pytest.mark.parametrize("layer", [nn.BatchNorm1d(4), nn.LSTM(4, 4), nn.Embedding(4, 4, max_norm=1.0)])
def test_a_layer_that_opacus_cannot_clip_is_refused(layer):
    with pytest.raises(QuorateError, match="`1`"):
        require_supported_model(nn.Sequential(nn.Linear(4, 4), layer))
