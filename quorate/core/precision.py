"""The precision in which a model computes: the values of `precision` in recipes and commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch

HALF_DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16}


def use_precision(precision: str, device: torch.device) -> AbstractContextManager[object]:
    """Return the context for a forward pass in a precision."""
    if precision in HALF_DTYPES:
        return torch.autocast(device.type, HALF_DTYPES[precision])
    return use_backward_precision(precision, device)


def use_backward_precision(precision: str, device: torch.device) -> AbstractContextManager[object]:
    """Return the context for a backward pass in a precision; autocast is for the forward pass only."""
    if precision == "tf32" and device.type == "cuda":
        return _allow_tf32()
    return nullcontext()


@contextmanager
def _allow_tf32() -> Iterator[None]:
    """Let CUDA multiply float32 matrices in TensorFloat-32 within the context; aggregators need all digits."""
    matmul = torch.backends.cuda.matmul
    # Since torch 2.9, reading `allow_tf32` fails if a script has set `fp32_precision`.
    if getattr(matmul, "fp32_precision", None) == "tf32" or matmul.allow_tf32:
        yield
        return
    matmul.allow_tf32 = True
    try:
        yield
    finally:
        matmul.allow_tf32 = False


def widen(tensor: torch.Tensor, *, copy: bool = False) -> torch.Tensor:
    """Return a tensor in at least float32, for a sum: in 16 bits, the mean of equal numbers may be another number."""
    return tensor.to(widen_dtype(tensor.dtype), copy=copy)


def widen_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype that `widen` gives a tensor."""
    return torch.promote_types(dtype, torch.float32)
