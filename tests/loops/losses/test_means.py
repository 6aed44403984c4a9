"""The denominators that are read from a loss's graph, against the definitions of PyTorch's losses."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.loops.losses import means
from quorate.loops.losses.means import find_means

WEIGHTS = torch.tensor([0.5, 2.0, 8.0])
TARGETS = torch.tensor([[0, 1, 2, -100, -100], [2, 0, -100, -100, -100]])
MASK = TARGETS >= 0
TOKENS = 5
TOTAL_WEIGHT = 19.0


@pytest.fixture
def model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))


def cross_entropy(logits, **settings):
    return functional.cross_entropy(logits.flatten(0, 1), TARGETS.flatten(), **settings)


def penalise(model):
    entries = torch.cat([each.flatten() for each in model.parameters()])
    return sum(each.square().mean() + each.norm() + each.abs().sum() for each in model.parameters()) + entries.mean()


LOSSES = {
    "padding": (lambda logits, _: cross_entropy(logits), TOKENS),
    "class weights": (lambda logits, _: cross_entropy(logits, weight=WEIGHTS), TOTAL_WEIGHT),
    "two axes": (lambda logits, _: functional.cross_entropy(logits.mT, TARGETS, WEIGHTS), TOTAL_WEIGHT),
    "smoothing": (lambda logits, _: cross_entropy(logits, label_smoothing=0.1), TOKENS),
    "weighted smoothing": (lambda logits, _: cross_entropy(logits, weight=WEIGHTS, label_smoothing=0.1), TOTAL_WEIGHT),
    "scaler": (lambda logits, _: torch.amp.GradScaler("cpu").scale(cross_entropy(logits) / 4), TOKENS),
    "penalty": (lambda logits, model: (0.01 * penalise(model) + cross_entropy(logits)) / 2, TOKENS),
    "stack": (lambda logits, _: torch.stack([cross_entropy(logits), cross_entropy(2 * logits)]).mean(), TOKENS),
    "divided sum": (lambda logits, _: cross_entropy(logits, reduction="sum") / 7 / 2, 7),
    "mask": (lambda logits, _: (logits[..., 0].square() * MASK).sum() / MASK.sum(), TOKENS),
    "dot": (lambda logits, _: logits[..., 0].flatten() @ MASK.flatten().float() / MASK.sum(), TOKENS),
    "nanmean": (lambda logits, _: logits[..., 0].masked_fill(~MASK, torch.nan).nanmean(), TOKENS),
    "selection": (lambda logits, _: logits[..., 0][MASK].square().mean(), TOKENS),
    "squares": (lambda logits, _: functional.mse_loss(logits, torch.zeros_like(logits)).sqrt(), 30),
}


@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("autocast", [False, True])
def test_all_means_of_a_loss_have_its_denominator(model, name, autocast):
    compute, expected = LOSSES[name]
    with torch.autocast("cpu", enabled=autocast):
        found = find_means(compute(model(torch.randn(2, 5, 4)), model))
    assert {each.denominator for each in found} == {expected}


def test_a_plain_sum_and_a_penalty_have_no_denominator(model):
    assert find_means(cross_entropy(model(torch.randn(2, 5, 4)), reduction="sum") + penalise(model)) == []


def test_a_mean_knows_its_factor_and_the_shape_of_its_logits(model):
    (mean,) = find_means(3 * cross_entropy(model(torch.randn(2, 5, 4))) / 4)
    assert (mean.factor, mean.outputs, mean.positions) == (0.75, (2, 5, 3), 10)


def test_a_custom_function_hides_its_denominator_unless_it_passes_the_loss_on(model):
    class Fused(torch.autograd.Function):
        forward = staticmethod(lambda _, logits: logits.mean())

    hooked = nn.Identity()
    hooked.register_full_backward_hook(lambda *_: None)
    logits = model(torch.randn(2, 5, 4))
    assert [each.denominator for each in find_means(Fused.apply(logits))] == [None]
    assert [each.denominator for each in find_means(hooked(cross_entropy(logits)))] == [TOKENS]


def test_a_value_that_a_hook_gives_back_only_once_stays_for_the_backward_pass(model):
    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: [tensor.detach()], list.pop):
        loss = cross_entropy(model(torch.randn(2, 5, 4)))
    assert [each.denominator for each in find_means(loss)] == [None]
    loss.backward()
    assert model[0].weight.grad.any()


def test_the_search_does_not_grow_with_the_depth_of_the_model(monkeypatch):
    list_inputs = means._Edge.list_inputs
    visits = []
    monkeypatch.setattr(means._Edge, "list_inputs", lambda edge: visits.append(edge) or list_inputs(edge))
    counts = []
    for depth in (20, 200):
        visits.clear()
        find_means(cross_entropy(nn.Sequential(*(nn.Linear(3, 3) for _ in range(depth)))(torch.randn(2, 5, 3))))
        counts.append(len(visits))
    assert counts[0] == counts[1]
