"""Marking a missing gradient in a flat gradient (d,), the equivalent of `parameter.grad is None` in PyTorch.

All entries of such a parameter are set to -0.0. A floating-point sum is -0.0 only if all its terms are, and
non-negative factors keep the sign. So a weighted mean is marked exactly if no worker has a gradient, as with DDP's
`find_unused_parameters`. The mark costs no bytes, and code that is unaware of it reads 0.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import compress

import torch
from torch import Tensor

from quorate.core.layout import Layout


def mark(gradient: Tensor) -> Tensor:
    """Mark a gradient as missing by filling it with -0.0 in place, and return it."""
    (torch.view_as_real(gradient) if gradient.is_complex() else gradient).fill_(-0.0)
    return gradient


def empty_sum(like: Tensor) -> Tensor:
    """Return an accumulator of -0.0 for summing gradients; an entry stays marked as missing if it is in every term."""
    return mark(torch.empty_like(like))


def find_marked(layout: Layout, gradient: Tensor) -> frozenset[str]:
    """Return the names of the parameters marked as missing in a gradient (d,), or in any row of gradients (n, d)."""
    return _find_zeros(layout, gradient, ())


def find_missing(layout: Layout, gradient: Tensor) -> frozenset[str]:
    """Return the parameters that an optimizer skips: those marked as missing, and all-zero `layout.often_unused`."""
    return _find_zeros(layout, gradient, layout.often_unused)


def _find_zeros(layout: Layout, gradient: Tensor, of_any_sign: Collection[str]) -> frozenset[str]:
    """Return the parameters whose entries are all -0.0; usually, only the first entry of each is read."""
    if not layout.entries or gradient.is_meta:
        return frozenset()
    first = gradient.index_select(-1, layout.first_entries(gradient.device)).cpu()
    if 0 not in first.view(-1).tolist():
        return frozenset()
    negative = ((first == 0) & first.real.signbit()).view(-1, len(layout.entries)).any(0).tolist()
    are_zero = dict[str, Tensor]()
    for (name, place), is_negative in zip(layout.entries.items(), negative, strict=True):
        if is_negative or name in of_any_sign:
            values = gradient[..., place]
            zeros = values == 0
            if name not in of_any_sign:
                zeros &= values.real.signbit()
            are_zero[name] = zeros.all(-1).any()
    if not are_zero:
        return frozenset()
    return frozenset(compress(are_zero, torch.stack(list(are_zero.values())).tolist()))


def set_marks(layout: Layout, gradient: Tensor, missing: Collection[str] = ()) -> Tensor:
    """Mark exactly the `missing` parameters as having no gradient in gradients (..., d), in place, and return them.

    A gradient that happens to be -0.0 in all entries of a parameter becomes 0.0.
    """
    if gradient.is_cpu:
        for name in find_marked(layout, gradient).difference(missing):
            gradient[..., layout.entries[name]] += 0.0
    else:
        gradient.add_(0.0)  # it clears the sign of every zero; a search would make the host wait
    for name in missing:
        mark(gradient[..., layout.entries[name]])
    return gradient


def without_marks(layout: Layout | None, decoded: Tensor) -> Tensor:
    """Clear false missing-gradient marks in a tensor (d,), which a codec creates by rounding negatives to -0.0."""
    if layout is None or len(decoded) != layout.numel or not find_marked(layout, decoded):
        return decoded
    return set_marks(layout, decoded.clone())
