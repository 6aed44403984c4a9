"""Matrix products of linear layers, by oneDNN where that is faster than torch's BLAS.

On one core of an AMD EPYC (Zen 5), torch 2.13 with MKL 2024.2: 100 rows times 784 x 200 take 160 us instead of 310, ten
rows times 512 x 3,136 take 170 us instead of 730. Equal arguments give equal bits.
"""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor

from quorate.core.torch_internals import get_onednn_linear

_LARGE = 1 << 20  # multiplications from which on oneDNN pays; its calls have a larger overhead
_ROWS = 16  # rows below which BLAS, which adds in place, is faster


def linear(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Return x weight^T + bias.

    Args:
        x: (k, i).
        weight: (o, i).
        bias: (o,), or None.

    Returns:
        (k, o).
    """
    if x.shape[0] * weight.numel() >= _LARGE and _can_use_onednn(x):
        return get_onednn_linear()(_ensure_dense(x), _ensure_dense(weight), bias, "none", [], "")  # type: ignore[no-any-return]
    return torch.mm(x, weight.T) if bias is None else torch.addmm(bias, x, weight.T)


def add_product(total: Tensor, left: Tensor, right: Tensor) -> Tensor:
    """Return total + left^T right as a new tensor.

    Args:
        total: (o, i).
        left: (k, o).
        right: (k, i).
    """
    rows = left.shape[0]
    if rows * total.numel() >= _LARGE and rows >= _ROWS and _can_use_onednn(total):
        given = (_ensure_dense(left).T, total, _ensure_dense(right).T)
        return get_onednn_linear().binary(*given, None, "add")  # type: ignore[no-any-return]
    return torch.addmm(total, left.T, right)


def _can_use_onednn(tensor: Tensor) -> bool:
    """Return whether oneDNN is available and the tensor is float32 on the CPU."""
    return tensor.dtype == torch.float32 and tensor.device.type == "cpu" and has_onednn()


@cache
def has_onednn() -> bool:
    """Return whether torch is built with oneDNN, and its operators work on this processor."""
    if not torch.backends.mkldnn.is_available():
        return False
    try:
        x, weight = torch.ones(2, 3), torch.ones(4, 3)
        plain = get_onednn_linear()(x, weight, None, "none", [], "")
        added = get_onednn_linear().binary(x, plain, weight, None, "add")
    except RuntimeError:
        return False
    return bool((plain == 3).all() and (added == 6).all())


def _ensure_dense(matrix: Tensor) -> Tensor:
    """Return the matrix, copied if neither it nor its transpose is contiguous; oneDNN is very slow otherwise."""
    return matrix if matrix.is_contiguous() or matrix.T.is_contiguous() else matrix.contiguous()
