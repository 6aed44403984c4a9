"""What streaming costs a worker on a GPU, for the forecasts of `auto`.

The GPU's times follow from the bytes that are moved, at 1 TB/s in its memory and 12 GB/s to the host. The host's were
measured on a CPU.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from quorate.exchange.codecs.common.properties import find_change_kernels
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.encoding import cpu_kernels

_FUSED = 0.1e-9  # seconds for each entry, as are the next ones
_WITH_OPERATORS = 1.2e-9  # most of which is the host's time for launches and reads
_OFFLOADED = 1.5e-9  # more, since the average crosses the bus three times
_COPYING = 0.6e-9
_AVERAGING = 1.5e-9
_AVERAGING_WITHOUT_KERNELS = 5e-9


class GpuSeconds(NamedTuple):
    """Seconds for each entry of a round with `int2`.

    Args:
        coding: Those in which the GPU does not compute the script's steps.
        copying: Those for which the host holds up the round, while the GPU computes.
        averaging: The same if the host also averages a shard.
        delay: The further ones for which a round has been measured to take longer.
    """

    coding: float
    copying: float
    averaging: float
    delay: float = 0.0


def estimate_gpu_seconds(device: torch.device, offload: bool) -> GpuSeconds:
    """Return the times of this machine; `offload`: the average is in host memory."""
    has_kernels = find_change_kernels(Int2(), torch.empty(1, dtype=torch.float32, device=device)) is not None
    coding = _FUSED if has_kernels else _WITH_OPERATORS
    averaging = _AVERAGING if cpu_kernels.is_installed() else _AVERAGING_WITHOUT_KERNELS
    return GpuSeconds(coding + _OFFLOADED * offload, _COPYING, averaging)
