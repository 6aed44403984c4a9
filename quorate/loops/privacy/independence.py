"""Refuses a loss in which one row changes the gradient of another.

Clipping limits a row's own gradient. If a row also moves the gradients of the others, as in a Cox or a contrastive
loss, the sum reveals more than the noise hides. Opacus does not notice that, so the first backward passes are probed.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Sequence
from math import prod
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import get_output_shape
from quorate.loops.losses.means import Mean

_PROBES = 4  # of a loss's terms
_ROUNDING = 0.05  # of a gradient's length, which bfloat16 stays within
PER_ROW = "use a loss that is the mean of one term for each row, such as `cross_entropy`"


def require_close(first: Sequence[Tensor], second: Sequence[Tensor], error: QuorateError) -> None:
    """Raise an error if two gradients differ by more than rounding."""
    difference = sum(float((one.float() - other.float()).norm()) for one, other in zip(first, second, strict=True))
    precision = max(torch.finfo(each.dtype).eps for each in (*first, *second))
    if difference > min(_ROUNDING, precision**0.5) * sum(float(each.float().norm()) for each in first):
        raise error


def require_only_trained(loss: Tensor, trained: Collection[int]) -> None:
    """Refuse a loss that has a gradient for a parameter outside some, which are given by their `id`."""
    pending: list[Any] = [loss.grad_fn]
    seen = set()
    while pending:
        node = pending.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        variable = getattr(node, "variable", None)
        if isinstance(variable, torch.nn.Parameter) and id(variable) not in trained:
            raise QuorateError(
                f"the loss has a parameter of shape {list(variable.shape)} that is not both in `model` and in the"
                " optimizer. Without noise, it would carry one row's influence into the gradients of all others",
                "share that layer, or freeze it by `requires_grad_(False)`; `privacy` allows no personal layer",
            )
        pending += [each for each, _ in node.next_functions]


def _backpropagate(sources: Sequence[Any], gradients: Sequence[Tensor], layers: Sequence[GradientEdge]) -> list[Any]:
    return list(torch.autograd.grad(sources, layers, gradients, retain_graph=True, allow_unused=True))


def require_only_means(loss: Tensor, means: Sequence[Mean], layers: Sequence[GradientEdge]) -> None:
    """Refuse a loss that is more than its means, each times a constant; `layers` are the trained layers' outputs."""
    whole = _backpropagate([loss], [torch.ones_like(loss)], layers)
    factors = [each.factor / (each.denominator or 1.0) if each.is_quotient else each.factor for each in means]
    edges = [GradientEdge(each.node, 0) for each in means]
    gradients = [
        loss.new_full(get_output_shape(each.node, 0), factor) for each, factor in zip(means, factors, strict=True)
    ]
    parts = _backpropagate(edges, gradients, layers)
    pairs = [(one, other) for one, other in zip(whole, parts, strict=True) if one is not None]
    error = QuorateError(
        "the loss is a function of a batch's mean, or adds a sum to it, so that each row's gradient depends on the"
        " other rows, and clipping can't limit what one row reveals",
        PER_ROW,
    )
    if pairs:
        rest = [torch.zeros_like(one) if other is None else other for one, other in pairs]
        require_close([one for one, _ in pairs], rest, error)


def require_separate_rows(loss: Tensor, means: Sequence[Mean], layers: Sequence[GradientEdge]) -> None:
    """Refuse a loss with a term that has a gradient for several rows."""
    for mean in means:
        for node, output in mean.node.next_functions:
            if node is None:
                continue
            shape = get_output_shape(node, output)
            for _ in range(_PROBES if all(shape) else 0):
                _probe_term(loss, GradientEdge(node, output), shape, layers)


def _probe_term(loss: Tensor, terms: GradientEdge, shape: tuple[int, ...], layers: Sequence[GradientEdge]) -> None:
    probe = loss.new_zeros(prod(shape))
    probe[secrets.randbelow(len(probe))] = 1
    rows = set()
    for gradient in _backpropagate([terms], [probe.view(shape)], layers):
        if gradient is not None:
            has_gradient = gradient.nan_to_num(0.0, 0.0, 0.0).reshape(len(gradient), -1).any(1)
            rows.update(has_gradient.nonzero().flatten().tolist())
    if len(rows) > 1:
        raise QuorateError(
            "a term of the loss depends on several rows of the batch, as in a Cox or a contrastive loss, or with"
            " statistics of the batch. Clipping then can't limit what one row reveals",
            f"{PER_ROW}; for survival times, use a model with discrete hazards",
        )
