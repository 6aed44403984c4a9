"""One learning rate for all workers: they compare their rates when they exchange, and follow those of one worker.

A follower's script keeps its own rates, since a scheduler may compute the next one from the last. They are replaced
within `optimizer.step()` alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from math import inf, isclose
from typing import Any

import torch
from torch import Tensor

from quorate.core.host_copies import copy_to_host, mark_copies
from quorate.loops.findings import Findings

_ROUNDING = 1e-6  # processors may round a cosine differently
_NEAR = 0.1  # the relative difference of two rates of a smooth schedule that are a few steps apart
_ABSENT = -inf  # in place of the rates of a process that does not train
_STEPS_BETWEEN = 8  # comparisons that need a message of their own, as long as the rates have always been equal
_MOST_STEPS_BETWEEN = 256  # the same if that message must wait behind others


def _list_rates(optimizers: Sequence[torch.optim.Optimizer]) -> list[Any]:
    return [0 if group.get("lr") is None else group["lr"] for each in optimizers for group in each.param_groups]


def _keep_valid(rates: Iterable[float]) -> tuple[float, ...]:
    return tuple(rate if 0 < rate < inf else 0.0 for rate in rates)


def _find_gpu(optimizers: Sequence[torch.optim.Optimizer]) -> torch.device | None:
    """Return the GPU of the rates that are tensors, if they are all on one."""
    devices = [each.device for each in _list_rates(optimizers) if isinstance(each, Tensor)]
    if len(set(devices)) == 1 and devices[0].type == "cuda":
        return devices[0]
    return None


def _queue_copy(optimizers: Sequence[torch.optim.Optimizer], gpu: torch.device, *more: float) -> Tensor:
    """Queue a copy of the rates and of further numbers to the host; see `copy_to_host`."""
    tensors = []
    for rate in (*_list_rates(optimizers), *more):
        if isinstance(rate, Tensor):
            tensors.append(rate.reshape(()))
        else:
            tensors.append(torch.full((), rate, dtype=torch.float64, device=gpu))
    return copy_to_host(torch.stack(tensors).detach().double())


class QueuedRates(Sequence[float]):
    """Learning rates on their way from a GPU, for which the host waits when it first looks at one."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer], gpu: torch.device) -> None:
        self._copy = _queue_copy(optimizers, gpu)
        self._wait = mark_copies(gpu)

    @cached_property
    def _values(self) -> tuple[float, ...]:
        self._wait()
        return _keep_valid(self._copy.tolist())

    def __len__(self) -> int:
        return len(self._copy)

    def __getitem__(self, index: Any) -> Any:
        return self._values[index]


def queue_rates(optimizers: Sequence[torch.optim.Optimizer]) -> Sequence[float]:
    """Return the rates of `read_rates`, without waiting for a GPU yet."""
    gpu = _find_gpu(optimizers)
    if gpu is None:
        return _keep_valid(map(float, _list_rates(optimizers)))
    return QueuedRates(optimizers, gpu)


def read_rates(optimizers: Sequence[torch.optim.Optimizer]) -> tuple[float, ...]:
    """Return the learning rate of each parameter group; 0 if it has no positive, finite one."""
    return tuple(queue_rates(optimizers))


def are_equal(first: Sequence[float], second: Sequence[float], tolerance: float = _ROUNDING) -> bool:
    """Return whether two lists of rates are equal within a relative tolerance."""
    if len(first) != len(second):
        return False
    return all(isclose(one, other, rel_tol=tolerance) for one, other in zip(first, second, strict=True))


def are_near(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether two lists of rates may be those of one schedule, a few steps apart."""
    return are_equal(first, second, _NEAR)


def follow_rates(now: Sequence[float], own: Sequence[float], common: Sequence[float]) -> Sequence[float]:
    """Return the rates for a step, given the script's present ones, and its own and the common ones when last compared.

    A script that was near the common rates moves them along. Any other one says nothing about their course.
    """
    if len(now) != len(common) or are_equal(own, common):
        return now
    if not are_near(own, common) or tuple(now) == tuple(own):
        return common
    return [rate * wanted / had if had else wanted for rate, had, wanted in zip(now, own, common, strict=True)]


def describe_difference(own: Sequence[float], common: Sequence[float]) -> tuple[str, str]:
    """Return the first rate that differs, of both lists, as texts."""
    pairs = list(zip(own, common, strict=True))
    one, other = next((pair for pair in pairs if not isclose(*pair, rel_tol=_ROUNDING)), pairs[0])
    return f"{one:.4g}", f"{other:.4g}"


class SharedRates:
    """The learning rates of one optimizer in a process group, where those of the first rank that trains count."""

    def __init__(self, optimizer: torch.optim.Optimizer, findings: Findings) -> None:
        self._optimizer = optimizer
        self._findings = findings
        self._own: Sequence[float] = ()
        self._common: Sequence[float] = ()
        self._age = 0  # the steps since the last comparison
        self.have_differed = False
        self._apart = 0  # comparisons in a row
        self.patience = 0
        """The comparisons in a row for which the rates may be far apart without an error."""
        self.is_absent = False
        """Whether this process passes the others' steps, so that its script has set no rates for them."""
        self.absent: Sequence[int] = ()
        """The ranks that did so at the last comparison."""

    @property
    def were_compared(self) -> bool:
        """Whether there has been any comparison."""
        return bool(self._common)

    @property
    def are_on_gpu(self) -> bool:
        """Whether the host would have to wait for the script's present rates."""
        return _find_gpu([self._optimizer]) is not None

    @property
    def largest(self) -> float:
        """The largest rate of the next step; for rates on a GPU, of the last comparison."""
        if self.are_on_gpu and self.were_compared:
            return max(self._common)
        return max(self.choose() or read_rates([self._optimizer]))

    def queue(self, device: torch.device, flag: bool) -> Tensor:
        """Return the result of `write` and a flag, which may be read when a later copy from the device has arrived."""
        if _find_gpu([self._optimizer]) == device and not self.is_absent:
            return _queue_copy([self._optimizer], device, flag)
        return torch.tensor([*self._list_own(), flag], dtype=torch.float64, device="cpu")

    def _list_own(self) -> Sequence[float]:
        if self.is_absent:
            return [_ABSENT] * len(self._optimizer.param_groups)
        return read_rates([self._optimizer])

    def write(self) -> Tensor:
        """Return the script's rates (groups,), for a comparison."""
        return torch.tensor(self._list_own(), dtype=torch.float64, device="cpu")

    def compare(self, gathered: Sequence[Tensor], rank: int) -> None:
        """Take all workers' results of `write`, by rank."""
        written = [each.tolist() for each in gathered]
        self.absent = [number for number, each in enumerate(written) if _ABSENT in each]
        first = next((each for each in written if _ABSENT not in each), self._common)
        rows = [_keep_valid(first if _ABSENT in each else each) for each in written]
        is_first = not self.were_compared
        self._own = rows[rank]
        self._common = rows[0]
        self._age = 0
        self.have_differed |= not all(are_equal(each, rows[0]) for each in rows)
        # A scheduler is a step behind if its worker's `GradScaler` has skipped one, which is nobody's mistake.
        other = next((number for number, each in enumerate(rows) if not are_near(each, rows[0])), None)
        self._apart = 0 if other is None else self._apart + 1
        if other is not None and self._apart > self.patience:
            its, common = describe_difference(rows[other], rows[0])
            self._findings.defer(
                "different rates",
                f"rank {other} has the learning rate {its}, but rank 0 has {common}, and all would train with that",
                "give a scheduler the same metric, and load the same checkpoint, on all processes",
                has_done_harm=is_first,  # all steps so far may have had different rates
            )

    def compare_queued(self, gathered: Sequence[Tensor], rank: int) -> None:
        """Take all workers' results of `queue`, without the flags."""
        self.compare(gathered, rank)

    def is_due(self, has_synchronised: bool, is_exchanging: bool) -> bool:
        """Return whether the workers should compare their rates by a message of its own."""
        if is_exchanging:
            return has_synchronised and self._age >= _MOST_STEPS_BETWEEN
        return has_synchronised and self._age >= (1 if self.have_differed or self.absent else _STEPS_BETWEEN)

    def count_step(self) -> None:
        """Note a step."""
        self._age += 1

    def choose(self) -> Sequence[float] | None:
        """Return the rates for the next step; None if they are the script's."""
        if not self.have_differed:
            return None
        rates = follow_rates(queue_rates([self._optimizer]), self._own, self._common)
        return None if isinstance(rates, QueuedRates) else rates
