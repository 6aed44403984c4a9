"""The backward pass: from a loss to the gradient of each parameter."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


def differentiate(loss: Tensor, parameters: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return the gradient of each parameter; 0 of a frozen or unused one."""
    trained = [each for each in parameters if each.requires_grad]
    gradients = torch.autograd.grad(loss, trained, allow_unused=True, materialize_grads=True)
    if len(trained) == len(parameters):
        return gradients
    found = iter(gradients)
    return [next(found) if each.requires_grad else torch.zeros_like(each) for each in parameters]
