from __future__ import annotations

import copy
from contextlib import ExitStack

import pytest
import torch
from torch import nn

from quorate.core.errors import QuorateError
from quorate.loops.parties.batch_norm import CommonBatchNorm


@pytest.mark.integration
@pytest.mark.parametrize("factors", [(1.0, 1.0), (0.2, 1.8)], ids=["equal denominators", "different denominators"])
def test_with_steady_batches_the_parties_get_the_gradients_and_statistics_of_one_pooled_batch(factors):
    torch.manual_seed(0)
    pooled = nn.Sequential(nn.Conv1d(2, 3, 1), nn.BatchNorm1d(3), nn.Tanh(), nn.Conv1d(3, 2, 1), nn.BatchNorm1d(2))
    batches = [(torch.randn(64, 2, 5) * scale + shift, torch.randn(2, 1)) for scale, shift in ((1, 2), (0.3, -1))]
    models = [copy.deepcopy(pooled) for _ in batches]
    targets = torch.cat([y.expand(64, 2, 5) for _, y in batches])
    weights = torch.tensor(factors).repeat_interleave(64)[:, None, None]
    with ExitStack() as stack:
        norms = [CommonBatchNorm(each, stack) for each in models]
        for each, factor in zip(norms, factors, strict=True):
            each.get_factor = lambda factor=factor: factor
        for _ in range(80):
            for model, (x, y) in zip(models, batches, strict=True):
                model.zero_grad()
                (model(x) - y).square().mean().backward()
            mean = sum(each.describe() for each in norms) / 2
            for each in norms:
                each.follow(mean)
            pooled.zero_grad()
            (weights * (pooled(torch.cat([x for x, _ in batches])) - targets).square()).mean().backward()
    for expected, *own in zip(*(each.parameters() for each in (pooled, *models)), strict=True):
        mean = sum(factor * each.grad for factor, each in zip(factors, own, strict=True)) / 2
        assert torch.allclose(mean, expected.grad, atol=2e-3)
    for expected, own in zip(pooled.buffers(), models[0].buffers(), strict=True):
        assert torch.allclose(own.float(), expected.float(), atol=0.02)
    assert "forward" not in vars(models[0][1])


class Activated(nn.BatchNorm1d):
    def forward(self, inputs):
        return super().forward(inputs).relu()


def test_a_layer_with_its_own_forward_gets_the_same_correction():
    models = [nn.Sequential(nn.BatchNorm1d(2), nn.ReLU()), Activated(2)]
    with ExitStack() as stack:
        norms = [CommonBatchNorm(each, stack) for each in models]
        for _ in range(3):
            x = torch.randn(8, 2)
            outputs = [each(x) for each in models]
            for each in norms:
                each.follow(each.describe() + 0.1)
    assert outputs[0].equal(outputs[1])
    assert not outputs[1].allclose(Activated(2)(x), atol=0.01)
    torch.testing.assert_close(*(list(each.buffers()) for each in models))


def test_a_layer_that_normalises_by_hand_is_refused():
    class ByHand(nn.BatchNorm1d):
        def forward(self, inputs):
            return inputs - inputs.mean(0)

    model = nn.Sequential(ByHand(2))
    with ExitStack() as stack:
        CommonBatchNorm(model, stack)
        with pytest.raises(QuorateError, match="`0` would normalise"):
            model(torch.ones(4, 2))
