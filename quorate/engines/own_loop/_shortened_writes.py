"""Warns of a script's own writes to weights, which a lookahead takes for progress and shortens."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from quorate.core._torch_internals import count_writes
from quorate.core.errors import QuorateWarning
from quorate.engines.own_loop.sharding import get_local

_STEPS_BETWEEN_READS = 64  # of a result on a GPU, for which the host must wait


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
        self._unread: list[tuple[int, list[str], Tensor]] = []
        self._has_warned = False

    def _compute_sums(self) -> Tensor:
        tensors = [get_local(each).detach() for each in self._get_trained().values()]
        sums = [each.sum(dtype=torch.promote_types(each.dtype, torch.float32)) for each in tensors]
        return torch.stack([each.to(sums[0].device) for each in sums]).nan_to_num()

    def remember(self) -> None:
        """Note the weights at the end of a step."""
        self.forget()
        if self._get_stretch() != 1 and not self._has_warned:
            self._sums = self._compute_sums()
            self._writes = [count_writes(each) for each in self._get_trained().values()]

    def forget(self) -> None:
        """Accept any change until the end of the next step."""
        self._sums = None

    def compare(self, step: int, is_last: bool = False) -> None:
        """Warn once if the weights have changed since the end of `step`."""
        is_due = is_last or step % _STEPS_BETWEEN_READS == 1
        if self._sums is not None:
            differs = self._compute_sums() != self._sums
            for position, parameter in enumerate(self._get_trained().values()):
                if count_writes(parameter) != self._writes[position]:  # a write may keep the sum
                    differs[position] = True
            self._unread.append((step, list(self._get_trained()), differs))
            is_due |= self._sums.is_cpu
        while is_due and self._unread:
            step, names, differs = self._unread.pop(0)
            if not self._has_warned and differs.any():
                self._has_warned = True
                warnings.warn(
                    f"`{names[differs.tolist().index(True)]}` was changed outside the optimizer after step {step},"
                    f" which streaming takes for progress and scales to {1 / self._get_stretch():.0%};"
                    ' use "streaming_sgd" without `lookahead` and `adaptive_rate`, or, in a process group,'
                    " `load_state_dict` to continue from other weights",
                    QuorateWarning,
                    stacklevel=2,
                )
