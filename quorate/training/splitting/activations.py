"""Activations passed from one part of a model to the next: a tensor, or a tuple if there are skip connections."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

Activations = Tensor | tuple[Tensor, ...]


def activation_tensors(activations: Activations) -> tuple[Tensor, ...]:
    """Return activations as a tuple of tensors, wrapping a single tensor."""
    return activations if isinstance(activations, tuple) else (activations,)


def map_activations(function: Callable[[Tensor], Tensor], activations: Activations) -> Activations:
    """Apply a function to each tensor."""
    return tuple(map(function, activations)) if isinstance(activations, tuple) else function(activations)


def differentiable(activations: Activations) -> Activations:
    """Keep only the floating-point tensors of a tuple of activations; return a single tensor unchanged."""
    if isinstance(activations, tuple):
        return tuple(each for each in activations if each.is_floating_point())
    return activations


def activation_bytes(activations: Activations) -> int:
    """Return the total size of the activations in bytes."""
    return sum(each.numel() * each.element_size() for each in activation_tensors(activations))
