"""Reads a GPU's energy counter through NVIDIA's management library (NVML), which is part of the driver.

NVIDIA, "NVML API Reference Guide", `nvmlDeviceGetTotalEnergyConsumption`: since Volta.
"""

from __future__ import annotations

import ctypes
from typing import Any

import torch

_LIBRARY = "libnvidia-ml.so.1"


def gpu_joules(device: torch.device, library: Any = None) -> float | None:
    """Return the joules that a GPU has used since its driver was loaded; None if it can't be read.

    Args:
        library: NVML; None to load it.
    """
    if device.type != "cuda":
        return None
    try:
        nvml = library or ctypes.CDLL(_LIBRARY)
        uuid = f"GPU-{torch.cuda.get_device_properties(device).uuid}".encode()
        handle, millijoules = ctypes.c_void_p(), ctypes.c_ulonglong()
        known = (
            nvml.nvmlInit_v2() == 0
            and nvml.nvmlDeviceGetHandleByUUID(uuid, ctypes.byref(handle)) == 0
            and nvml.nvmlDeviceGetTotalEnergyConsumption(handle, ctypes.byref(millijoules)) == 0
        )
    except (OSError, AttributeError):
        return None
    return millijoules.value / 1e3 if known else None
