from __future__ import annotations

import pytest
import torch
from torch.optim import Adam, AdamW

from quorate.loops._federation.optimizers import compare_optimizers, describe_optimizers


def create(kind=Adam, second=None, **settings):
    first, other = (torch.zeros(1, requires_grad=True) for _ in range(2))
    return kind([{"params": [first]}, {"params": [other], **(second or {})}], **settings)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"kind": AdamW}, "has the optimizer AdamW, where the run has Adam"),
        ({"second": {"lr": 0.5}}, "has the `lr` of parameter group 1 0.5, where the run has 0.001"),
        ({"betas": (0.9, 0.95)}, "has the `betas` (0.9, 0.95), where the run has (0.9, 0.999)"),
        ({"fused": True, "lr": torch.tensor(1e-3), "weight_decay": 0.0}, ""),
    ],
)
def test_a_difference_is_named_with_both_values(settings, says):
    text = compare_optimizers(describe_optimizers([create()]), describe_optimizers([create(**settings)]))
    assert text.partition(";")[0] == says


def test_a_scheduler_that_is_further_is_no_difference():
    optimizer = create()
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=10)
    before = describe_optimizers([optimizer])
    optimizer.step()
    schedule.step()
    assert describe_optimizers([optimizer]) == before
