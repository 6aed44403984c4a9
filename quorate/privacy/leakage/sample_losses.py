"""Per-sample losses, which membership and attribute inference attacks compare."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.func import vmap

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.leakage import Knowledge
from quorate.tasks import Data, own_loss
from quorate.tasks.data.reading import read_sample
from quorate.tasks.partitions.iid import iid
from quorate.training.gradient import TaskError, describe_exception
from quorate.training.metrics.evaluation import MOST_SAMPLES, compute_output
from quorate.training.training import Training


def adversary_training(knowledge: Knowledge, data: Data, rand: Rand) -> Training:
    """Build a `Training` with the recipe's model and loss on the adversary's own samples."""
    return Training(replace(knowledge.task, train=data), iid, 1, rand)


def per_sample_losses(training: Training, parameters: Tensor, data: Data) -> Tensor:
    """Return the loss of each sample, (n,), float64, without the l2 penalty and in evaluation mode.

    The loss is computed from outputs in float64, since the losses of members are often smaller than the resolution of
    float32 near 1.

    Raises:
        DataError: if the parameters don't fit the model.
        TaskError: if the model or its loss fails.
    """
    if parameters.shape != (training.layout.numel,):
        raise DataError(
            f"the model has {training.layout.numel} parameters, but the given vector has shape"
            f" {tuple(parameters.shape)}",
            "give the parameters and the recipe of the same run",
        )
    if training.task.loss is own_loss:
        training.gradient.adopt(parameters)
        losses = []
        for position in range(len(data)):
            x, y = read_sample(data, position)
            losses.append(float(own_loss(compute_output(training.gradient.objective, x, y, training.device), y)))
        return torch.tensor(losses, dtype=torch.float64)
    batches = [(data.x, data.y)] if data.in_memory else data.batches(MOST_SAMPLES)
    return torch.cat([_compute_losses(training, parameters, x, y.cpu()) for x, y in batches])


def _compute_losses(training: Training, parameters: Tensor, x: Any, y: Tensor) -> Tensor:
    """Return the loss of each sample of a batch, (b,), float64."""
    outputs = training.outputs(parameters, x).detach()
    loss = training.task.loss

    def single_sample_loss(output: Tensor, target: Tensor) -> Tensor:
        return loss(output.unsqueeze(0), target.unsqueeze(0))

    exact = outputs.double(), y.double() if y.is_floating_point() else y
    try:
        try:
            return vmap(single_sample_loss)(*exact).double()
        except RuntimeError:  # the loss has branches on values, or weights in float32
            return torch.stack(
                [single_sample_loss(output, target) for output, target in zip(outputs, y, strict=True)]
            ).double()
    except Exception as error:
        raise TaskError(f"the loss of a single sample failed: {describe_exception(error)}") from error


def confidence(losses: Tensor) -> Tensor:
    """Return log(p / (1 - p)) for p = exp(-loss), the probability of the true label if the loss is a cross-entropy.

    This logit is roughly normal over models, unlike p and the loss (Carlini et al., S&P 2022, section IV.C). For any
    other loss that is not negative, it falls from infinity to minus infinity as the loss grows.
    """
    return -losses - torch.log(-torch.expm1(-losses.clamp(min=1e-30)))
