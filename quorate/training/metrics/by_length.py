"""Applies a text classifier to texts of similar length together, so that it computes almost no padding."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from quorate.tasks.data.token_rows import measure_lengths

CPU_TOKENS = 2_048
"""The tokens of one forward pass on a CPU: enough for fast matrix products, and few enough for the caches."""
_GPU_TOKENS = 16_384


def get_ignored_padding(model: nn.Module) -> int | None:
    """Return the padding token that a model (n, tokens) -> (n, ...) declares to ignore; None if there is none."""
    padding: int | None = getattr(model, "_ignored_padding", None)
    return padding


def run_by_length(model: nn.Module, forward: Callable[[Any], Any], x: Any, device: torch.device) -> Any:
    """Return `forward(x)`; if the model ignores padding, compute it in groups of texts without their common padding.

    Args:
        forward: A function that moves inputs to the device, and applies the model in evaluation mode.
    """
    padding = get_ignored_padding(model)
    if padding is None or not x.numel():
        return forward(x)
    x = x.cpu()
    lengths, order = measure_lengths(x, padding).sort(descending=True, stable=True)
    most_tokens = CPU_TOKENS if device.type == "cpu" else _GPU_TOKENS
    groups = group_by_length(lengths.tolist(), most_tokens)
    outputs: list[Tensor] = [forward(x[order[rows], : int(lengths[rows.start])]) for rows in groups]
    return torch.cat(outputs)[order.argsort()]


def group_by_length(lengths: Sequence[int], most_tokens: int) -> list[slice]:
    """Divide descending lengths into groups of at most `most_tokens` with padding, in which no text doubles."""
    groups = list[slice]()
    first = 0
    for row, length in enumerate(lengths[1:], start=1):
        is_full = (row - first + 1) * lengths[first] > most_tokens
        if is_full or 2 * length <= lengths[first]:
            groups.append(slice(first, row))
            first = row
    return [*groups, slice(first, len(lengths))]
