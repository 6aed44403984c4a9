"""Notices a script's own writes to weights, which count as progress, and so may be shortened or extrapolated.

A write that the script makes again and again, such as clamping, restores its constraint after each average. A single
write would only reach the average in part, and so would a decay, so these stop the run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from math import isclose
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import count_writes, sum_magnitudes_of_each
from quorate.loops.script.idle_parameters import IdleParameters
from quorate.loops.script.sharding import get_local, is_sharded

_STEPS_BETWEEN_READS = 64  # of a result on a GPU, for which the host must wait
_STEPS_TO_RECUR = 8  # a bound may not be reached in every step


class _Comparison(NamedTuple):
    """The parameters after a step and before the next one.

    Args:
        differ: Whether the sum of each has changed, on the model's device.
    """

    step: int
    names: list[str]
    differ: Tensor


class Writes:
    """Compares each parameter's sum after a step with that before the next, since `.data` counts no writes.

    Args:
        get_trained: Returns the parameters by name.
    """

    def __init__(self, get_trained: Callable[[], Mapping[str, Tensor]]) -> None:
        self._get_trained = get_trained
        self.idle = IdleParameters(get_trained)
        self._stretch = 1.0
        self._steps = 0
        self.written: set[str] = set()
        """The parameters whose values the script is known to change, or that it has written after its last step."""
        self._sums: Tensor | None = None
        self._entries: Tensor | None = None
        self._reports_any_change = False  # or else only one that PyTorch has counted as a write
        self._expects_swaps = False
        self._has_counted_write = False
        self._marked: Tensor | None = None
        self._writes: dict[str, int] = {}
        self._unread: list[_Comparison] = []
        self._remembered = 0
        self.count_unchecked: Callable[[], int] = lambda: 0
        """Returns the last steps that a server has yet to check. It recovers a worker whose memory has failed."""
        self._counted: set[str] = set()  # the parameters to which PyTorch has counted a write before the last step
        self._recurring: set[str] = set()
        self._moving: dict[str, int] = {}  # the last repeats in a row that have changed each of these
        self._sizes: dict[str, tuple[float, float]] = {}  # after the last step
        self._shrunk: dict[str, list[float]] = {}  # the lengths after the last writes in a row that have shrunk each
        self._single: dict[str, int] = {}  # the step after which each was changed, until that happens again

    def _list_parts(self) -> list[Tensor]:
        return [get_local(each) if is_sharded(each) else each for each in self._get_trained().values()]

    @torch.no_grad()
    def _copy_entries(self) -> Tensor:
        """Return the first entry of each parameter, which shows most writes that keep its sum."""
        tensors = self._list_parts()
        entries = [each.as_strided((), ()) if each.numel() else each.new_zeros(()) for each in tensors]
        return torch.stack([each.to(tensors[0].device) for each in entries]).nan_to_num()

    @torch.no_grad()
    def _compute_sums(self) -> Tensor:
        tensors = self._list_parts()
        # Magnitudes take a few launches, but hide a change of signs, so now and then a GPU sums the values, too.
        if tensors[0].is_cuda and self._remembered % _STEPS_BETWEEN_READS != 1:
            sums = sum_magnitudes_of_each(tensors)
        else:  # where a sum is several times faster
            sums = [each.sum(dtype=torch.promote_types(each.dtype, torch.float32)) for each in tensors]
        if len({each.get_device() for each in sums}) > 1:
            sums = [each.to(sums[0].device) for each in sums]
        return torch.stack(sums).nan_to_num()

    def note_update(self, stretch: float) -> None:
        """Count an update, which was too long by a factor."""
        self._steps += 1
        self._stretch = stretch

    def remember(self) -> None:
        """Note the weights at the end of a step. The sums are taken only while a write could matter."""
        self._sums = None
        self._writes = {name: count_writes(each) for name, each in self._get_trained().items()}
        self._sizes = {name: self._measure_sizes(name) for name in self._list_shortened()}
        self._reports_any_change = self._steps == 1 or self._stretch != 1 or bool(self._single)
        if self._writes and (self._reports_any_change or self._expects_swaps):
            self._remembered += 1
            self._sums = self._compute_sums()
            # On a GPU, an operator for each parameter would slow down scripts that never write.
            self._entries = self._copy_entries() if self._sums.is_cpu or self._has_counted_write else None

    def measure(self) -> list[Any]:
        """Return numbers that change with the weights; they compare only until the end of the next step."""
        return self._compute_sums().tolist() if self._get_trained() else []

    def mark(self) -> None:
        """Note the present weights for `are_unchanged`."""
        self._marked = self._compute_sums() if self._get_trained() else None

    def are_unchanged(self) -> bool:
        """Return whether the weights are known to be those of `mark`."""
        return self._marked is not None and torch.equal(self._compute_sums(), self._marked)

    def forget(self) -> None:
        """Accept any change until the end of the next step."""
        self._sums = None
        self._writes = {}
        self._sizes = {}

    def note_recovery(self) -> None:
        """Take the single changes so far for faults, since the worker has got its server's model again."""
        self._single = {}
        self._unread = []

    def compare(self, extrapolates: bool = False, is_last: bool = False) -> None:
        """Note the changes since `remember`, and raise a `QuorateError` if one will not stay as it is."""
        trained = self._get_trained()
        self._watch_shrinking()
        is_counted = {name: count_writes(trained[name]) != before for name, before in self._writes.items()}
        # Only the values tell a write from weights that were swapped in for a validation, and out again.
        self._has_counted_write |= any(is_counted.values())
        self._expects_swaps |= extrapolates or self._has_counted_write
        if is_counted:
            counted = set(filter(is_counted.get, is_counted))
            self._recurring |= counted & self._counted
            self._counted = counted
        for name in filter(is_counted.get, is_counted) if self._sums is None else ():
            self._note_change(name, self._steps, extrapolates)
            if is_last:
                self.written.add(name)
        is_due = is_last or self._steps % _STEPS_BETWEEN_READS == 1
        if self._sums is not None and (self._reports_any_change or any(is_counted.values())):
            changes = self._find_changes([is_counted.get(name, False) for name in trained])
            self._unread.append(_Comparison(self._steps, list(trained), changes))
            is_due |= self._sums.is_cpu
        self.forget()
        if is_due and self._unread:
            self._read_comparisons(extrapolates)
        if is_last:  # the average that follows has the written parameters exactly
            self._single = {name: step for name, step in self._single.items() if step < self._steps}
        if not self._unread:
            self._require_recurrence()

    @contextmanager
    def watch_repeat(self) -> Iterator[None]:
        """Enclose a step without an update. A constraint holds already, so only a write such as a decay changes it."""
        before = {name: self._measure_length(name) for name in self._list_shortened()}
        yield
        for name, length in before.items():
            rounding = 4 * torch.finfo(self._get_trained()[name].dtype).eps
            has_moved = not isclose(self._measure_length(name), length, rel_tol=rounding)
            self._moving[name] = self._moving.get(name, 0) + 1 if has_moved else 0
            if self._moving[name] == _STEPS_TO_RECUR:
                self._refuse_decay(name)

    def _list_shortened(self) -> set[str]:
        """Return the parameters that the script writes again and again, while only a part of each change counts."""
        return self._recurring & self.written & self._get_trained().keys() if self._stretch != 1 else set()

    def _watch_shrinking(self) -> None:
        """Refuse writes that multiply a whole parameter by a number, unless they restore one length."""
        for name, (length, largest) in self._sizes.items():
            new_length, new_largest = self._measure_sizes(name)
            rounding = 4 * torch.finfo(self._get_trained()[name].dtype).eps
            loss = 1 - new_length / length if length else 0.0
            is_scaled = loss > rounding and isclose(1 - new_largest / largest, loss, rel_tol=0.01, abs_tol=rounding / 2)
            lengths = self._shrunk[name] = [*self._shrunk.get(name, ()), new_length] if is_scaled else []
            if len(lengths) == _STEPS_TO_RECUR:
                del self._shrunk[name]
                if not isclose(min(lengths), max(lengths), rel_tol=rounding):
                    self._refuse_decay(name)

    def _refuse_decay(self, name: str) -> None:
        raise QuorateError(
            f"the script moves `{name}` outside the optimizer in every step, as a weight decay does. A stream lets only"
            " a part of that reach the average",
            'use the optimizer\'s `weight_decay`, or the program "synchronous_sgd"',
        )

    def _measure_sizes(self, name: str) -> tuple[float, float]:
        """Return a parameter's length, and its largest magnitude."""
        values = get_local(self._get_trained()[name]).detach()
        return self._measure_length(name), float(values.abs().max()) if values.numel() else 0.0

    def _measure_length(self, name: str) -> float:
        return float(torch.linalg.vector_norm(get_local(self._get_trained()[name]).detach()))

    def _read_comparisons(self, extrapolates: bool) -> None:
        unread, self._unread = self._unread, []
        differ = iter(torch.cat([each.differ for each in unread]).tolist())
        for each in unread:
            for name in each.names:
                if next(differ):
                    self.written.add(name)
                    self._note_change(name, each.step, extrapolates)

    def _find_changes(self, is_counted: list[bool]) -> Tensor:
        """Return whether each parameter has changed since `remember`, given whether PyTorch has counted a write."""
        assert self._sums is not None
        differ = self._compute_sums() != self._sums
        if any(is_counted) and self._entries is not None:
            differ |= self._copy_entries() != self._entries
        if not self._reports_any_change:
            differ &= torch.tensor(is_counted, device=differ.device)
        return differ

    def _note_change(self, name: str, step: int, extrapolates: bool) -> None:
        if extrapolates:
            raise QuorateError(
                f"`{name}` was changed outside the optimizer after step {step}, which the outer optimizer would take"
                " for progress and extrapolate",
                'use "auto" or "local_sgd"; in a process group, `load_state_dict` continues from other weights',
            )
        if step - self._single.get(name, step) in range(1, _STEPS_TO_RECUR + 1):
            self._recurring.add(name)
        elif self._stretch != 1:
            self._single.setdefault(name, step)

    def _require_recurrence(self) -> None:
        self._single = {name: step for name, step in self._single.items() if name not in self._recurring}
        for name, step in list(self._single.items()):
            if self._steps >= step + _STEPS_TO_RECUR + self.count_unchecked():
                raise QuorateError(
                    f"`{name}` was changed once outside the optimizer, after step {step}. A stream takes that for"
                    " progress, and lets only a part of it reach the average",
                    'in a process group, call `loop.synchronize()` just before the change; or use "synchronous_sgd"',
                )
