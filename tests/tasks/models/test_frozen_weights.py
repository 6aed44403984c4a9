"""Frozen weights in their stored dtype, against the same weights in float32."""

import copy
import pickle

import pytest
import torch
from torch import nn
from torch.autograd.graph import saved_tensors_hooks
from torch.func import grad, vmap

from quorate.tasks.models.frozen_weights import FrozenWeight, decode_weights, keep_as_stored


class Network(nn.Module):
    """A tied embedding, a linear layer, and an expert that is selected from a stack."""

    def __init__(self):
        super().__init__()
        self.embedding, self.layer, self.head = nn.Embedding(20, 8), nn.Linear(8, 8), nn.Linear(8, 20, bias=False)
        self.experts, self.head.weight = nn.Parameter(torch.randn(3, 8, 8)), self.embedding.weight

    def forward(self, shift, tokens):
        return self.head(self.layer(self.embedding(tokens) + shift) @ self.experts[1].T).float().square().sum()


TOKENS = torch.arange(12).view(3, 4)


def make_pair(dtype=torch.bfloat16):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        stored = Network().to(dtype).requires_grad_(False)
    plain = copy.deepcopy(stored).float()
    return keep_as_stored(stored), plain


def differentiate(model):
    shift = torch.ones(8, requires_grad=True)
    loss = model(shift, TOKENS)
    return torch.cat([loss[None], *torch.autograd.grad(loss, shift)])


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("autocast", [False, True])
def test_loss_and_gradient_have_the_bits_of_float32_and_no_converted_weight_is_saved(dtype, autocast):
    (model, plain), saved = make_pair(dtype), []
    with torch.autocast("cpu", enabled=autocast):
        with saved_tensors_hooks(lambda each: saved.append(each) or each, lambda each: each):
            found = differentiate(model)
        assert torch.equal(found, differentiate(plain))
    weights = [each for each in saved if each.shape in [(8, 8), (8, 20)]]
    assert len(weights) == 3
    assert all(isinstance(each, FrozenWeight) for each in weights)


def test_weights_are_not_copied_and_stay_tied():
    model = Network().bfloat16()
    address = model.experts.data_ptr()
    for each in (keep_as_stored(model).to("cpu"), copy.deepcopy(model)):
        assert each.experts.untyped_storage().data_ptr() == address
        assert (each.experts.dtype, each.experts.nbytes) == (torch.float32, 2 * 3 * 8 * 8)
        assert each.head.weight is each.embedding.weight


def test_gradients_of_examples_and_inference_mode_work():
    found, expected = (vmap(grad(each), in_dims=(None, 0))(torch.ones(8), TOKENS) for each in make_pair())
    assert torch.equal(found, expected)
    model, plain = make_pair()
    with torch.inference_mode():
        torch.testing.assert_close(model(1.0, TOKENS), plain(1.0, TOKENS))


def test_writes_reach_the_weight_but_not_its_copies():
    model, plain = make_pair()
    copied, before = copy.deepcopy(model), differentiate(plain)
    for each in (model, plain):
        each.experts[1].div_(3)
        each.embedding.weight.data.mul_(0.7)
        each.layer.weight.data = each.layer.weight.data + 0.001
    assert torch.equal(differentiate(model), differentiate(plain))
    assert torch.equal(differentiate(copied), before)


def test_a_model_can_be_pickled_converted_and_decoded():
    model, plain = make_pair()
    loaded = pickle.loads(pickle.dumps(model))
    assert isinstance(loaded.experts, nn.Parameter)
    assert torch.equal(differentiate(loaded), differentiate(plain))
    assert torch.equal(loaded.double()(1.0, TOKENS), copy.deepcopy(plain).double()(1.0, TOKENS))
    decode_weights(model)
    assert {type(each) for each in model.parameters()} == {nn.Parameter}
    assert torch.equal(differentiate(model), differentiate(plain))


def test_a_large_layer_is_applied_in_pieces_to_a_generated_token(monkeypatch):
    monkeypatch.setattr("quorate.tasks.models.frozen_weights._CACHED", 24)  # three rows of eight, and a rest
    (model, plain), x = make_pair(), torch.linspace(-1, 1, 16).view(1, 2, 8)
    with torch.inference_mode():
        torch.testing.assert_close(model.head(model.layer(x)), plain.head(plain.layer(x)))
