"""Division of a vector into tiles, one for each program of a kernel."""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

TILE = 4096  # entries: 16 of each thread of 8 warps
EXACT = {"enable_fp_fusion": False}  # a product is rounded before it is added, as in the definitions
ROUNDING = tl.constexpr(1.5 * 2**23)  # floats of this size are whole numbers: adding one rounds to even


@triton.jit
def load_tile(x: tl.tensor, first: tl.tensor, d: int, TILE: tl.constexpr) -> tl.tensor:
    """Load one tile of x from offset `first` as float32, with zeros beyond d; full tiles use unmasked loads."""
    place = first + tl.arange(0, TILE)
    piece = tl.load(x + place) if first + TILE <= d else tl.load(x + place, mask=place < d, other=0.0)
    return piece.to(tl.float32)


@triton.jit
def load_masked(x: tl.tensor, place: tl.tensor, fits: tl.tensor, d: int, whole: tl.tensor) -> tl.tensor:
    """Load x at the positions where `fits` holds and that are below d, else 0; `whole` skips the bounds check."""
    return tl.load(x + place, mask=fits, other=0) if whole else tl.load(x + place, mask=fits & (place < d), other=0)


@triton.jit
def store_masked(x: tl.tensor, place: tl.tensor, value: tl.tensor, fits: tl.tensor, d: int, whole: tl.tensor) -> None:
    """Store values at the positions where `fits` holds and that are below d; `whole` skips the bounds check."""
    if whole:
        tl.store(x + place, value, mask=fits)
    else:
        tl.store(x + place, value, mask=fits & (place < d))


def launch_shape(block: int) -> tuple[int, int, int]:
    """Return for a block size the number of blocks per kernel program, the padded block length, and the warps."""
    width = triton.next_power_of_2(block)
    rows = max(1, TILE // width)
    return rows, width, 8 if rows * width >= TILE else 4


def on(x: Tensor) -> torch.cuda.device_of:
    """Return a context in which kernels are launched on a tensor's GPU."""
    return torch.cuda.device_of(x)
