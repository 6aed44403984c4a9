"""Gradients of a model on a GPU, for callers whose parameters stay on the CPU, such as the clients of a federation.

Codecs, masks, noise and the network then work as without a GPU. Each call copies the parameters to the device and the
gradient back. `quorate.federated.local.train` avoids these copies: it moves the parameters once for all local steps.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.devices import find_device
from quorate.training.gradient import Batch, Gradient


class DeviceGradient(Gradient):
    """A `Gradient` that accepts parameters on any device, and returns the gradient on that same device."""

    @property
    def device(self) -> torch.device:
        """The device of the model."""
        return find_device(self.objective)

    def __call__(self, parameters: Tensor, batch: Batch) -> tuple[float, Tensor]:
        """Compute loss and gradient on the model's device, and return the gradient on the parameters' device."""
        moved = parameters.to(self.device)
        loss, gradient = super().__call__(moved, batch)
        if moved is not parameters and not torch.equal(written := moved.to(parameters.device), parameters):
            parameters.copy_(written)  # by the forward pass, as in an embedding with `max_norm`
        return loss, gradient.to(parameters.device)

    def descend(self, parameters: Tensor, batch: Batch, lr: float, decay: float = 0.0) -> float:
        """Take one SGD step on the model's device, copy the result into `parameters`, and return the loss."""
        moved = parameters.to(self.device)
        loss = super().descend(moved, batch, lr, decay)
        if moved is not parameters:
            parameters.copy_(moved)
        return loss

    def probe(self, parameters: Tensor, batch: Batch) -> None:
        """Run the one-time trial pass that detects the use of random numbers, on the model's device."""
        super().probe(parameters.to(self.device), batch)

    def adopt(self, parameters: Tensor) -> None:
        """Make the module's parameters views of a flat tensor (d,), or of its copy if it is on another device."""
        super().adopt(parameters.to(self.device))

    @property
    def sequential(self) -> str:
        """Why gradients of several workers can't be computed in one pass."""
        return "the model is on a GPU"
