"""Divides a training batch into micro-batches of short and of long texts, where that saves more than it costs.

The longest of 32 random texts often has three times the mean length, so most of a padded batch is padding.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

_PASS = 64  # tokens that take a CPU as long as it takes to read a layer's weights, and to add up their gradients


def estimate_pass_cost(model: nn.Module) -> float:
    """Return the fixed cost of a forward and backward pass, as a number of tokens.

    An embedding table costs little for each token, but has a dense gradient in each pass.
    """
    total = sum(each.numel() for each in model.parameters())
    looked_up = sum(each.weight.numel() for each in model.modules() if isinstance(each, nn.Embedding))
    return _PASS * (1 + total / max(1, total - looked_up))


def divide_by_length(indices: Tensor, lengths: Tensor, pass_cost: float) -> list[Tensor]:
    """Divide a batch (b,) as long as a cut saves more than `pass_cost` tokens of padding.

    Args:
        lengths: (n,), the lengths of all texts.
    """
    if len(indices) < 2:
        return [indices]
    ascending, order = lengths[indices].sort(stable=True)
    saved = torch.arange(1, len(indices) + 1) * (ascending[-1] - ascending)
    if saved.max() <= pass_cost:
        return [indices]
    short, long = indices[order].tensor_split([int(saved.argmax()) + 1])
    return [*divide_by_length(long, lengths, pass_cost), *divide_by_length(short, lengths, pass_cost)]
