from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.engines.local_training.layers import is_mlp
from quorate.training.gradient import Objective

tied = nn.Linear(5, 5)


@pytest.mark.parametrize(
    ("model", "sample"),
    [
        (nn.Sequential(nn.Linear(5, 3), nn.Dropout()), torch.zeros(5)),
        (nn.Sequential(nn.Linear(5, 3), nn.ReLU(inplace=True)), torch.zeros(5)),
        (nn.Sequential(nn.Linear(5, 3)), torch.zeros(2, 5)),
        (nn.Sequential(nn.Flatten(0), nn.Linear(5, 3)), torch.zeros(5)),
        (nn.Sequential(nn.LayerNorm(5), nn.Linear(5, 3)), torch.zeros(5)),
        (nn.Sequential(tied, tied), torch.zeros(5)),
        (nn.Sequential(nn.ReLU()), torch.zeros(5)),
    ],
)
def test_is_mlp_rejects_other_architectures(model, sample):
    assert not is_mlp(Objective(model, nn.functional.cross_entropy, 0.0), sample)
