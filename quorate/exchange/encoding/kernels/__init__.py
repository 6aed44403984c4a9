"""Triton kernels for passes over whole updates on a GPU; each reads and writes every entry at most once.

They run for CUDA tensors of float32 or half precision if the package triton is installed, as it is with CUDA builds of
torch. The plain functions of `quorate.exchange.encoding.top_k` and of the codecs, which run everywhere else, are their
definitions. Where a kernel sums in another order, sums differ from the definition's by rounding; the rest is equal to
the bit. They have been tested in Triton's interpreter and compiled for GPUs, but not yet run on one.
"""

from __future__ import annotations

from functools import cache
from importlib.util import find_spec
from typing import Protocol

import torch
from torch import Tensor

from quorate.core.warning_kinds import SpeedLimit, issue_warning

LONGEST = 1 << 14
"""The largest number of entries of a block, which is held in registers."""

_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
_MOST_ENTRIES = (1 << 31) - (1 << 16)  # Triton passes a length as int32, to which a kernel adds a tile
_OLDEST = (8, 0)  # compute capability that Triton needs


class Fused(Protocol):
    """The fused GPU kernels of a quantiser, for encoding and decoding; see `Quantizer`.

    Args of both:
        x, total: (d,), float32, contiguous.
        codes: the packed codes, uint8.
        numbers: (blocks, width), float32, of blocks of `block` entries.
    """

    def encode(self, x: Tensor, codes: Tensor, numbers: Tensor, block: int, *, take: bool) -> None:
        """Quantise x into `codes` and the block parameters `numbers`; if `take`, subtract the decoded values from x."""

    def decode(self, total: Tensor, codes: Tensor, numbers: Tensor, block: int, share: float | None) -> None:
        """Add `share` times the decoded values to `total`; if `share` is None, overwrite `total` with them."""


class _FusedChanges(Protocol):
    """The fused GPU kernels of a streamed codec, for several buckets at once.

    Args of both:
        x, base: A worker's parameters and the average (n,), float32, contiguous.
        table: Where the buckets and their messages are; `changes.py` describes it.
        longest: The entries of the longest bucket.
    """

    def encode(self, x: Tensor, base: Tensor, message: Tensor, table: Tensor, longest: int) -> None:
        """Write the messages of x - base into a buffer of bytes."""

    def merge(
        self, x: Tensor, base: Tensor, messages: Tensor, shares: Tensor, own: int | None, table: Tensor, longest: int
    ) -> None:
        """Add the weighted sum of the first `len(shares)` buffers (k, bytes) to `base`, and that less `own` to x."""


def usable(x: Tensor, block: int = 1) -> bool:
    """Return whether the Triton kernels can run on x (d,) with the given block size, on its device."""
    return x.is_cuda and supports_tensor(x, block) and _has_triton(x.device)


def supports_tensor(x: Tensor, block: int = 1) -> bool:
    """Return whether the kernels support the shape and dtype of x and the block size, whatever the device."""
    return x.dtype in _DTYPES and x.is_contiguous() and block <= LONGEST and 0 < len(x) <= _MOST_ENTRIES


@cache
def _has_triton(device: torch.device) -> bool:
    """Return whether Triton is installed, and can build and launch a kernel on a CUDA device."""
    if find_spec("triton") is None or torch.cuda.get_device_capability(device) < _OLDEST:
        return False
    try:
        from quorate.exchange.encoding.kernels.take import take

        take(torch.zeros(1, device=device), torch.zeros(1, dtype=torch.int64, device=device))
    except Exception as error:  # its first launch needs a C compiler, Python's headers, and the driver's library
        why = " ".join(str(error).split())[:200]
        text = f"Triton can't build kernels ({why}), so codecs use slower operators; it needs gcc and Python's headers"
        issue_warning(SpeedLimit(text), stacklevel=2)
        return False
    return True
