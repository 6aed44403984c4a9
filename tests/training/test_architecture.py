"""Models with equal shapes. PyTorch itself says whether two of them are the same function."""

from __future__ import annotations

import math
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from quorate.training.architecture.description import compare_architectures, describe_architecture

SEEN = []


def describe(model, runs_own_code=True):
    return describe_architecture(model, [each for each in model.parameters() if each.requires_grad], runs_own_code)


def compare(first, second):
    return compare_architectures(describe(first), describe(second))


def compute_the_same(first, second, shape=(5, 4)):
    second.load_state_dict(first.state_dict())
    x = 3 * torch.randn(shape, generator=torch.Generator().manual_seed(0))
    return torch.allclose(first.eval()(x), second.eval()(x), atol=2e-3)


class Net(nn.Module):
    def __init__(self, between=F.relu, before=None, after=None):
        super().__init__()
        self.first = nn.Linear(4, 4)
        self.between = between
        self.second = nn.Linear(4, 4)
        self.before = before
        self.after = after

    def forward(self, x):
        assert x.dim() == 2
        if self.before is not None:
            x = self.before(x)
        x = self.second(self.between(self.first(x.view(len(x), -1))))
        return x if self.after is None else self.after(x)


class Renamed(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(4, 4)
        self.second = nn.Linear(4, 4)

    def forward(self, features, mask=None):
        if features.ndim == 1:
            features = features.unsqueeze(0)
        hidden = F.linear(features.flatten(1), self.first.weight, self.first.bias)
        hidden.relu_()
        return self.second(hidden)


class Residual(Net):
    def forward(self, x):
        return self.second(x + F.relu(self.first(x)))


def gelu_by_hand(x):
    return 0.5 * x * (1 + torch.tanh(math.sqrt(2 / math.pi) * (x + 0.044715 * x**3)))


ACTIVATIONS = [
    *(F.relu, torch.relu, nn.ReLU(inplace=True), lambda x: x.clamp(min=0), lambda x: x * (x > 0)),
    *(nn.SiLU(), lambda x: x * x.sigmoid(), nn.GELU(), gelu_by_hand, nn.Tanh(), torch.tanh, torch.sigmoid),
    *(nn.LeakyReLU(), nn.LeakyReLU(0.2), lambda x: torch.where(x > 0, x, 0.2 * x), nn.ELU(), nn.ELU(0.5)),
    *(nn.Identity(), torch.sin, nn.Softmax(1), nn.Softplus(), nn.Mish(), nn.Sequential(nn.Dropout(0.0), nn.ReLU())),
    *(torch.cos, torch.square, lambda x: x * x, torch.erf),
]


def test_two_activations_differ_exactly_if_their_values_do():
    models = [Net(each) for each in ACTIVATIONS]
    described = list(map(describe, models))
    for first, run in zip(models, described, strict=True):
        for second, own in zip(models, described, strict=True):
            difference = compare_architectures(run, own)
            assert (difference is None) == compute_the_same(first, second), (first.between, second.between)
            assert difference is None or difference.is_fatal


def stack(*middle):
    return nn.Sequential(nn.Linear(4, 4), *middle, nn.Linear(4, 4))


def encode(**settings):
    return stack(nn.TransformerEncoderLayer(4, **{"nhead": 2, "dim_feedforward": 8} | settings))


@pytest.mark.parametrize(
    ("first", "second", "text", "is_fatal"),
    [
        (stack(nn.ReLU()), stack(nn.Tanh()), "the activation tanh before `2`, where the run has relu", True),
        (Net(), Net(nn.Identity()), "no activation before `second`, where the run has relu", True),
        (Net(), Residual(), "`first`, the model's input before `second`, where the run has `first`", True),
        (stack(nn.Conv1d(4, 4, 3)), stack(nn.Conv1d(4, 4, 3, 2)), "the stride 2 in `1`, where the run has 1", True),
        (stack(nn.LayerNorm(4)), stack(nn.LayerNorm(4, 0.1)), "the eps 0.1 in `1`, where the run has 1e-05", True),
        (stack(nn.LayerNorm(4)), stack(nn.GroupNorm(2, 4)), "the type GroupNorm in `1`", True),
        (encode(), encode(nhead=4), "the num_heads 4 in `1.self_attn`", True),
        (encode(), encode(activation="gelu"), "the activation gelu in `1`", True),
        (encode(), encode(dropout=0.3), "the dropout 0.3", False),
        (stack(nn.Dropout(0.1)), stack(nn.Dropout(0.5)), "the dropout 0.5 before `2`, where the run has 0.1", False),
        (Net(nn.Identity()), Net(lambda x: F.dropout(x, 0.2)), "the dropout 0.2 before `second`", False),
        (stack(nn.MaxPool1d(2)), stack(nn.AvgPool1d(2)), "average pooling before `2`", False),
        (stack(nn.MaxPool1d(2)), stack(nn.MaxPool1d(2, 1)), "the stride 1 in `1`", False),
        (Net(), Net(after=nn.Softmax(1)), "the activation softmax before the output", False),
        (stack(nn.PReLU()), stack(nn.PReLU().requires_grad_(False)), "it does not train `1.weight`", True),
        (stack(nn.PReLU().requires_grad_(False)), stack(nn.PReLU()), "it trains `1.weight`", True),
    ],
)
def test_a_difference_is_named(first, second, text, is_fatal):
    difference = compare(first, second)
    assert text in difference.text
    assert difference.is_fatal == is_fatal


class Attention(nn.Module):
    """Chooses its kernel by the version of PyTorch, as nanoGPT does."""

    def __init__(self, is_fused, activation=F.gelu):
        super().__init__()
        self.config = SimpleNamespace(width=4, is_fused=is_fused, activation=activation)
        self.qkv = nn.Linear(4, 12)
        self.out = nn.Linear(4, 4)
        self.mlp = nn.Linear(4, 4)

    def forward(self, x):
        length, width = x.size()
        assert length <= 100
        q, k, v = self.qkv(x).split(self.config.width, dim=1)
        if self.config.is_fused:
            y = F.scaled_dot_product_attention(q, k, v)
        else:
            y = (q @ k.transpose(0, 1) / width**0.5).softmax(-1) @ v
        return self.mlp(self.config.activation(self.out(y)))


@pytest.mark.parametrize(
    ("first", "second", "shape"),
    [
        (Net(), Renamed(), (5, 4)),
        (Attention(True), Attention(False), (5, 4)),
        (stack(nn.ReLU(), nn.Dropout()), stack(nn.Dropout(), nn.ReLU()), (5, 4)),
        (Net(nn.Softmax(1)), Net(lambda x: x.exp() / x.exp().sum(1, keepdim=True)), (5, 4)),
        (Net(after=nn.LogSoftmax(1)), Net(after=lambda x: x.softmax(1).log()), (5, 4)),
        (nn.Conv2d(4, 4, (3, 5), padding="same"), nn.Conv2d(4, 4, (3, 5), padding=(1, 2)), (1, 4, 6, 6)),
        (stack(nn.BatchNorm1d(4)), stack(nn.SyncBatchNorm(4)), (5, 4)),
    ],
)
def test_another_spelling_of_the_same_function_is_no_difference(first, second, shape):
    assert compute_the_same(first, second, shape)
    assert compare(first, second) is None


def test_what_follows_an_unknown_function_is_compared_again():
    assert "relu before `mlp`, where the run has gelu" in compare(Attention(True), Attention(False, F.relu)).text


def test_device_dtype_mode_and_compilation_are_no_difference():
    def build():
        return stack(nn.BatchNorm1d(4), Net(), nn.Dropout())

    compiled = build()
    compiled[2] = torch.compile(compiled[2], backend="eager")
    others = (build().to("meta"), build().bfloat16(), build().eval(), compiled)
    assert all(describe(each) == describe(build()) for each in others)


def test_nothing_that_a_party_has_computed_from_its_data_is_described():
    def build(number):
        mean = torch.full((4,), number)
        return Net(
            lambda x: F.relu(x) / number,
            before=lambda x: ((x - mean) / number).clamp(-number, number),
            after=lambda x: (number * x.sigmoid() + mean).clamp(max=number),
        )

    assert describe(build(0.37)) == describe(build(41.0))
    assert describe(build(0.37)).inputs["second"]["activation"] == "relu"


def test_a_personal_layer_may_differ():
    described = []
    for activation in (nn.ReLU(), nn.Tanh()):
        model = nn.Sequential(Net(), stack(activation))
        described.append(describe_architecture(model, list(model[0].parameters()), runs_own_code=True))
    assert described[0] == described[1]


class Sites(nn.Module):
    def __init__(self, site):
        super().__init__()
        self.site = site
        self.adapters = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])
        self.body = nn.Linear(4, 4)

    def forward(self, x):
        return self.body(self.adapters[self.site](x))


def test_each_party_may_use_its_own_layer_among_several():
    assert compare(Sites(0), Sites(1)) is None


class Restless(Net):
    """Changes all that it can reach, and skips a layer by chance."""

    def __init__(self, draw):
        super().__init__()
        self.draw = draw
        self.calls = 0
        self.history = []
        self.register_buffer("count", torch.zeros(()))

    def forward(self, x):
        print("forward")
        SEEN.append(x)
        self.calls += 1
        self.history.append(x)
        self.count += 1
        with torch.no_grad(), torch.autocast("cpu"):
            self.first.weight.mul_(2)
        return self.second(x if self.draw() < 0.5 else self.first(x).relu())


@pytest.mark.parametrize(
    "draw", [random.random, lambda: random.random(), lambda: np.random.rand(), lambda: torch.rand(1).item()]
)
def test_a_description_changes_nothing_and_does_not_depend_on_chance(draw, capsys):
    model = Restless(draw)
    model.first.register_forward_hook(lambda *_: SEEN.append("hook"))
    weight = model.first.weight.clone()
    generators = lambda: (random.getstate(), np.random.get_state()[2], torch.get_rng_state().tolist())  # noqa: E731
    before = generators()
    described = describe(model)
    assert (SEEN, model.calls, model.history, model.count, model.training) == ([], 0, [], 0, True)
    assert model.first.weight.equal(weight)
    assert generators() == before
    assert (torch.is_grad_enabled(), torch.is_autocast_enabled("cpu"), capsys.readouterr().out) == (True, False, "")
    assert not described.inputs.get("second")


class Recurrent(nn.Module):
    def __init__(self, activation, last=None):
        super().__init__()
        self.cell = Net(activation)
        self.last = last or nn.ReLU()

    def forward(self, x):
        return torch.stack([self.last(self.cell(x[step])) for step in range(x.size(0))])


def test_the_parts_of_a_model_that_placeholders_cannot_follow_are_compared():
    assert "tanh before `cell.second`" in compare(Recurrent(F.relu), Recurrent(F.tanh)).text
    assert "tanh in `last`" in compare(Recurrent(F.relu), Recurrent(F.relu, nn.Tanh())).text


def test_without_own_code_only_modules_are_compared():
    first, second, third = (describe(Net(each), runs_own_code=False) for each in (nn.ReLU(), nn.Tanh(), F.tanh))
    assert "tanh in `between`" in compare_architectures(first, second).text
    assert compare_architectures(first, third) is None
