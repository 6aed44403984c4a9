"""Models that no `nn.Sequential` could be: their units compute what the whole model does, to the bit."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional

from quorate.core.errors import QuorateError
from quorate.programs.schedules.gpipe import gpipe
from quorate.programs.schedules.zbv import zbv
from quorate.programs.schedules.zero_bubble import zero_bubble
from quorate.tasks import Data, Task
from quorate.training.gradient import apply
from quorate.training.splitting.model_graph import trace
from tests.programs.pipelines import same, staged, whole
from tests.tiny import randn
from tests.training.splitting.residual_model import pictures


@pytest.mark.slow
@pytest.mark.parametrize(("stages", "schedule"), [(2, zbv), (3, gpipe), (4, gpipe), (3, partial(zero_bubble, parts=1))])
def test_a_residual_network_in_stages_has_the_bits_of_one_worker(stages, schedule):
    assert same(staged(pictures(), stages, schedule=schedule), whole(pictures()))


class Tied(nn.Module):
    """Reads its weights from a file, as pretrained models do, and uses one of them twice."""

    def __init__(self):
        super().__init__()
        if torch.get_default_device().type == "meta":
            raise RuntimeError("weights have no values there")
        self.tokens, self.hidden, self.head = nn.Embedding(5, 4), nn.Linear(4, 4), nn.Linear(4, 5, bias=False)
        self.head.weight = self.tokens.weight

    def forward(self, x):
        return self.head(self.hidden(self.tokens(x).mean(1)).relu())


@pytest.mark.integration
def test_a_pretrained_model_in_stages_keeps_its_tied_weights():
    data = Data(torch.arange(96).view(48, 2) % 5, torch.arange(48) % 5)
    task = Task(Tied, functional.cross_entropy, data, data)
    assert same(staged(task, 2), whole(task))


class Mixed(nn.Module):
    """Each layer takes the sum of some earlier results."""

    def __init__(self, sources):
        super().__init__()
        self.sources, self.layers = sources, nn.ModuleList(nn.Linear(3, 3) for _ in sources)

    def forward(self, x):
        results = [x]
        for layer, chosen in zip(self.layers, self.sources, strict=True):
            results.append(layer(sum(results[each] for each in chosen)).tanh())
        return sum(results)


@st.composite
def connections(draw):
    return [draw(st.lists(st.integers(0, layer), min_size=1, max_size=3)) for layer in range(draw(st.integers(1, 6)))]


def after_all(model, x):
    """Apply the units of a model, as several workers do, to real inputs."""
    graph = trace(model, x, dict(model.named_parameters()))
    for name in graph.graphs:
        x = apply(graph.unit(graph.part(model, [name]), name), x)
    return list(graph.graphs), x


@pytest.mark.integration
@given(sources=connections())
@settings(max_examples=15)
def test_units_in_their_order_compute_what_the_model_does(sources):
    model, x = Mixed(sources), randn(2, 3)
    names, result = after_all(model, x)
    assert names == [f"layers.{layer}" for layer in range(len(sources))]
    assert torch.equal(result, model(x))


class Tokens(nn.Module):
    """Takes keyword arguments, one of which the last layer needs, too; one layer is used twice."""

    def __init__(self):
        super().__init__()
        self.embedding, self.inner = nn.Embedding(5, 4), nn.Linear(4, 4)
        self.twice, self.between, self.head = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2)

    def forward(self, tokens, mask, scale=None):
        x = self.inner(self.embedding(tokens))
        x = self.twice(self.between(self.twice(x)))
        if scale is not None:
            x = x * scale
        return self.head(x) * mask[..., None] + tokens[..., None]


def test_a_layer_that_is_used_twice_stays_in_one_unit_and_inputs_reach_later_ones():
    model, x = Tokens(), {"tokens": torch.tensor([[1, 2, 3]]), "mask": torch.tensor([[1.0, 1.0, 0.0]])}
    names, result = after_all(model, x)
    assert names == ["embedding", "inner", "twice", "head"]
    assert torch.equal(result, model(**x))


class Wrapper(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.inner, self.last = inner, nn.Linear(3, 2)

    def forward(self, x):
        return self.last(self.inner(x))


def test_a_module_with_most_parameters_is_cut_inside():
    names, _ = after_all(Wrapper(Mixed([[0], [0, 1]])), randn(2, 3))
    assert names == ["inner.layers.0", "inner.layers.1", "last"]


class Own(nn.Module):
    """Two layers, with something between them."""

    def __init__(self, between):
        super().__init__()
        self.between, self.first, self.last = between, nn.Linear(3, 3), nn.Linear(3, 2)

    def forward(self, x):
        return self.last(self.between(self, self.first(x)))


@pytest.mark.parametrize(
    ("between", "problem", "hint"),
    [
        (lambda _, x: x if x.sum() > 0 else -x, "branches on the values of a tensor", "into a submodule"),
        (lambda _, x: x * x.mean().item(), "can't be traced", "Units"),
        (lambda self, x: functional.dropout(x, 0.5, self.training), "behaves differently in training", "nn.Dropout"),
        (lambda _, x: x + torch.ones(()), "creates a tensor without using its inputs' device", "register_buffer"),
    ],
    ids=["values", "numbers", "mode", "constant"],
)
def test_what_can_not_be_cut_is_refused_with_a_hint(between, problem, hint):
    data = Data(randn(8, 3), torch.arange(8) % 2)
    with pytest.raises(QuorateError, match=problem) as error:
        staged(Task(lambda: Own(between), functional.cross_entropy, data, data), 2)
    assert hint in error.value.hint


def test_a_layer_that_is_not_used_is_named():
    class Spare(Own):
        def __init__(self):
            super().__init__(lambda _, x: x)
            self.spare = nn.Linear(2, 2)

    with pytest.raises(QuorateError, match=r"`Spare.forward` does not use `spare.bias`"):
        after_all(Spare(), randn(2, 3))
