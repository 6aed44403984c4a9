from __future__ import annotations

import copy
from contextlib import ExitStack

import torch
from torch import nn

from quorate.loops._parties.batch_norm import CommonBatchNorm


def test_with_steady_batches_the_parties_get_the_gradients_and_statistics_of_one_pooled_batch():
    torch.manual_seed(0)
    pooled = nn.Sequential(nn.Conv1d(2, 3, 1), nn.BatchNorm1d(3), nn.Tanh(), nn.Conv1d(3, 2, 1), nn.BatchNorm1d(2))
    batches = [(torch.randn(64, 2, 5) * scale + shift, torch.randn(2, 1)) for scale, shift in ((1, 2), (0.3, -1))]
    models = [copy.deepcopy(pooled) for _ in batches]
    targets = torch.cat([y.expand(64, 2, 5) for _, y in batches])
    with ExitStack() as stack:
        norms = [CommonBatchNorm(each, stack) for each in models]
        for _ in range(80):
            for model, (x, y) in zip(models, batches, strict=True):
                model.zero_grad()
                (model(x) - y).square().mean().backward()
            mean = sum(each.describe() for each in norms) / 2
            for each in norms:
                each.follow(mean)
            pooled.zero_grad()
            (pooled(torch.cat([x for x, _ in batches])) - targets).square().mean().backward()
    for expected, *own in zip(*(each.parameters() for each in (pooled, *models)), strict=True):
        assert torch.allclose(sum(each.grad for each in own) / 2, expected.grad, atol=2e-3)
    for expected, own in zip(pooled.buffers(), models[0].buffers(), strict=True):
        assert torch.allclose(own.float(), expected.float(), atol=0.02)
    assert "forward" not in vars(models[0][1])


def test_a_layer_with_its_own_forward_is_named():
    class Activated(nn.BatchNorm1d):
        def forward(self, inputs):
            return super().forward(inputs).relu()

    with ExitStack() as stack:
        assert CommonBatchNorm(nn.Sequential(nn.BatchNorm1d(2), Activated(2)), stack).uncorrected == ["1"]
