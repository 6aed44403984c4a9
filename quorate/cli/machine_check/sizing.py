"""Chooses the largest model that all processes have the memory, the speed and the link for."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any

from quorate.cli.machine_check.meters import count_ring_bytes
from quorate.cli.machine_check.model import SIZES, Size

_CHECKPOINT_BYTES = 16  # per parameter: float32 weights, AdamW's two averages, and Quorate's copy of the weights
_TRAINING_BYTES = 2 * _CHECKPOINT_BYTES  # with the gradients, and the working memory of AdamW and Quorate
_HOST_BYTES = 2 * _CHECKPOINT_BYTES  # a checkpoint, and its copy while it is loaded
_STREAMED_BYTES = 0.5  # per parameter, with `int4`
_EFFICIENCY = 0.5  # of a training step, relative to one large matrix product
_STEPS = 300  # that must fit into the time of the check
_EXCHANGES = 50  # the same for compressed exchanges of the whole model


def _find_share(devices: Sequence[Mapping[str, Any]], own: Mapping[str, Any], free: str, owner: str) -> float:
    """Return a process's part of the free bytes of a host or a GPU."""
    if own.get(free) is None:
        return inf
    return float(own[free] / sum(each.get(owner) == own[owner] for each in devices))


def _find_need(size: Size, devices: Sequence[Mapping[str, Any]], rate: float, seconds: float) -> str | None:
    """Return what the machines would need for a model; None if they have all."""
    for own in devices:
        training = _TRAINING_BYTES * size.parameters + size.activation_bytes
        host = _HOST_BYTES * size.parameters
        if "gpu" not in own:
            host += training
        if training > _find_share(devices, own, "free_gpu_bytes", "gpu_id"):
            return "more GPU memory"
        if host > _find_share(devices, own, "free_host_bytes", "host"):
            return "more host memory"
        if _CHECKPOINT_BYTES * size.parameters > own["free_disk_bytes"] / 2:  # others need that folder, too
            return "more room for temporary files"
        if _STEPS * 6 * size.parameters * size.tokens / (_EFFICIENCY * own["flops"]) > seconds:
            return "faster processors"
    if _EXCHANGES * count_ring_bytes(_STREAMED_BYTES * size.parameters, len(devices)) / rate > seconds:
        return "a faster link"
    return None


def choose_size(
    devices: Sequence[Mapping[str, Any]], rate: float, seconds: float, largest: str
) -> tuple[str, str | None]:
    """Return the name of a size, and what the next larger one would need, unless it is `largest`.

    Args:
        devices: Each rank's result of the phase "devices".
        rate: The link's bytes per second.
        seconds: The time of the whole check.
    """
    names = list(SIZES)
    reason = None
    for name in names[names.index(largest) : -1]:
        need = _find_need(SIZES[name], devices, rate, seconds)
        if need is None:
            return name, reason
        reason = need
    return names[-1], reason
