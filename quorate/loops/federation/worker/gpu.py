"""A federated worker's GPU: where its copies of the model are, and how far it is with a step."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

import torch

from quorate.core.device_time import Mark, _is_reached, mark, seconds_between
from quorate.programs.local_steps.gpu_costs import estimate_gpu_seconds
from quorate.programs.rounds.averager import ServerAverager
from quorate.programs.rounds.messages import PARAMETERS
from quorate.programs.rounds.method import Method

_LEAD = 0.3  # of a step, by which the host goes on early, so that the GPU has work while it ends the round
_SPARE_BYTES = 1 << 29  # for buckets, messages and the final codec
_OPTIMIZER_COPIES = 3  # two moments, and the temporary of a step
_ROOM = 2  # times the bytes of the copies that must be free, since later batches may be larger than the first one


class WorkerGpu:
    """Does nothing for a model on the CPU.

    Args:
        offload: Whether the copies stay in host memory; None: if the GPU has too little room for them.
    """

    def __init__(self, device: torch.device, offload: bool | None) -> None:
        self._device = device
        self._offload = offload
        self._ends: deque[Mark] = deque(maxlen=3)  # of the last steps
        self._due: float | None = None  # the time at which the host may go on
        self.entry_seconds = 0.0
        """See `Update`."""

    def end_step(self) -> None:
        """Note that all work of a step has been queued."""
        if self._device.type == "cuda":
            self._ends.append(mark(self._device))
            self._due = None

    def is_computed(self) -> bool:
        """Return whether the GPU is near the end of the last step, if that takes as long as the one before."""
        if not self._ends or _is_reached(self._ends[-1]):
            return True
        if self._due is None and len(self._ends) == self._ends.maxlen and _is_reached(self._ends[1]):
            self._due = time.perf_counter() + (1 - _LEAD) * seconds_between(self._ends[0], self._ends[1])
        return self._due is not None and time.perf_counter() >= self._due

    def take_over(
        self, averager: ServerAverager, method: Method, has_stepped: bool, log: Callable[[str], None]
    ) -> None:
        """Move the coding to the GPU after the first step, which has shown how much memory the script needs.

        Args:
            has_stepped: Whether all optimizers have their states; a `GradScaler` often skips the first steps.
        """
        if self._device.type != "cuda":
            return
        if method.summed:
            log("changes are masked on the host, for which the GPU waits in each round")
            return
        if not method.may_code_on_gpu:
            log(
                'this codec works on the host, for which the GPU waits in each round; "int8" and "int2" work on the GPU'
            )
            return
        offload = self._offload
        if offload is None:
            size = averager.count_state_bytes()
            coming = 0 if has_stepped else _OPTIMIZER_COPIES * method.templates[PARAMETERS].nbytes
            offload = torch.cuda.mem_get_info(self._device)[0] < _ROOM * size + coming + _SPARE_BYTES
            if offload:
                log(
                    f"the GPU has too little room for {size / 1e9:.2g} GB of the run's state, which stay in host"
                    " memory; rounds are slower there, and `offload=False` uses the GPU anyway"
                )
        averager.use_gpu(offload)
        self.entry_seconds = estimate_gpu_seconds(self._device, offload).coding
