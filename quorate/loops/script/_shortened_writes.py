"""Warns of a script's own writes to weights, which a lookahead takes for progress and shortens."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core._torch_internals import count_writes, sum_magnitudes_of_each
from quorate.core.errors import QuorateWarning
from quorate.loops.script.sharding import get_local, is_sharded

_STEPS_BETWEEN_READS = 64  # of a result on a GPU, for which the host must wait


class _Comparison(NamedTuple):
    """The parameters after a step and before the next one.

    Args:
        were_written: Whether PyTorch has counted a write to each; that may keep the sum.
        differ: Whether the sum of each has changed, on the model's device.
    """

    step: int
    names: list[str]
    were_written: list[bool]
    differ: Tensor


class ShortenedWrites:
    """Compares each parameter's sum after a step with that before the next, since `.data` counts no writes.

    Args:
        get_trained: Returns the parameters by name.
        get_stretch: Returns the factor by which local steps are too long.
    """

    def __init__(self, get_trained: Callable[[], Mapping[str, Tensor]], get_stretch: Callable[[], float]) -> None:
        self._get_trained = get_trained
        self._get_stretch = get_stretch
        self._sums: Tensor | None = None
        self._writes: list[int] = []
        self._unread: list[_Comparison] = []
        self._remembered = 0
        self._has_warned = False

    @torch.no_grad()
    def _compute_sums(self) -> Tensor:
        tensors = [get_local(each) if is_sharded(each) else each for each in self._get_trained().values()]
        # Magnitudes take a few launches, but hide a change of signs, so now and then a GPU sums the values, too.
        if tensors[0].is_cuda and self._remembered % _STEPS_BETWEEN_READS != 1:
            sums = sum_magnitudes_of_each(tensors)
        else:  # where a sum is several times faster
            sums = [each.sum(dtype=torch.promote_types(each.dtype, torch.float32)) for each in tensors]
        if len({each.get_device() for each in sums}) > 1:
            sums = [each.to(sums[0].device) for each in sums]
        return torch.stack(sums).nan_to_num()

    def remember(self) -> None:
        """Note the weights at the end of a step."""
        self.forget()
        if self._get_stretch() != 1 and not self._has_warned:
            self._remembered += 1
            self._sums = self._compute_sums()
            self._writes = [count_writes(each) for each in self._get_trained().values()]

    def forget(self) -> None:
        """Accept any change until the end of the next step."""
        self._sums = None

    def compare(self, step: int, is_last: bool = False) -> None:
        """Warn once if the weights have changed since the end of `step`."""
        is_due = is_last or step % _STEPS_BETWEEN_READS == 1
        if self._sums is not None:
            trained = self._get_trained()
            counts = zip(map(count_writes, trained.values()), self._writes, strict=True)
            were_written = [now != before for now, before in counts]
            self._unread.append(_Comparison(step, list(trained), were_written, self._compute_sums() != self._sums))
            is_due |= self._sums.is_cpu
        if not is_due or not self._unread:
            return
        unread, self._unread = self._unread, []
        differ = iter(torch.cat([each.differ for each in unread]).tolist())
        for each in unread:
            for name, was_written in zip(each.names, each.were_written, strict=True):
                if next(differ) or was_written:
                    self._warn(name, each.step)

    def _warn(self, name: str, step: int) -> None:
        if not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"`{name}` was changed outside the optimizer after step {step},"
                f" which streaming takes for progress and scales to {1 / self._get_stretch():.0%};"
                ' use "streaming_sgd" without `lookahead` and `adaptive_rate`, or, in a process group,'
                " `load_state_dict` to continue from other weights",
                QuorateWarning,
                stacklevel=3,
            )
