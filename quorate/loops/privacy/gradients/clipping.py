"""Adds up the people's clipped gradients, for a few people at a time, so that the memory does not grow with a batch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.loops.privacy.batches import Group, select
from quorate.loops.privacy.gradients.class_weights import ClassWeights
from quorate.loops.privacy.gradients.layers import Gradients, Whole, widen
from quorate.loops.privacy.gradients.together import Computed, Diverged, Together
from quorate.loops.privacy.gradients.trace import Trace
from quorate.loops.privacy.gradients.trees import Path

_HOST_ENTRIES = 1 << 23  # of the people at a time; more would leave a CPU's cache
_DEVICE_ENTRIES = 1 << 27
_ROUNDING = 1.01  # of a weight in 16 bits
_OWN_WEIGHTS = (
    "the loss multiplies the rows' terms by weights above 1, or divides by the sum of their weights. Clipping would"
    " cancel these weights, and the noise can't follow the largest one, which only the rows would tell",
    "pass class weights as `weight=` of the cross-entropy, or as `pos_weight=`; divide any other weights by the largest"
    " possible one, and take `(terms * weights).mean()`",
)


def compute_gradient(loss: Tensor, trained: Sequence[Tensor]) -> dict[int, Tensor]:
    """Return the gradients of a loss by the parameter's number, and leave those of the script alone."""
    numbers = [number for number, each in enumerate(trained) if each.requires_grad]
    if not loss.requires_grad:
        return {}
    found = torch.autograd.grad(loss, [trained[each] for each in numbers], allow_unused=True)
    return {number: widen(each.to_dense()) for number, each in zip(numbers, found, strict=True) if each is not None}


def compute_alone(trace: Trace, trained: Sequence[Tensor], batch: Mapping[Path, Any], rows: int) -> Computed:
    """Return the gradient of one person, by plain PyTorch."""
    with torch.enable_grad(), ClassWeights(rows) as mode:
        loss = trace.run(batch)
    gradients: dict[int, Gradients] = {
        number: Whole(each.reshape(1, -1)) for number, each in compute_gradient(loss, trained).items()
    }
    weight = loss.new_ones(()) if mode.own is None else mode.own.detach()
    return Computed(loss.detach()[None], weight[None], gradients)


class Clipper:
    """Adds the clipped gradients of a trace to some totals.

    Args:
        largest: The largest class weight; see `class_weights`.
    """

    def __init__(self, trace: Trace, trained: Sequence[Tensor], max_norm: float, largest: float) -> None:
        self._trace = trace
        self._trained = trained
        self._max_norm = max_norm
        self.largest = largest
        self._together: Together | None = Together(trace, trained)
        self._first_size = 0  # of the person whose memory was measured
        self.has_dropped = False
        """Whether a person's gradient was not finite, and has counted as zero."""

    def add(self, totals: Sequence[Tensor], group: Group, counts: Tensor) -> Tensor:
        """Add those people of a group that count (c,), and return the losses (c,) of all."""
        losses = torch.empty(len(group.people), dtype=torch.float64, device="cpu")
        pending = [torch.arange(len(losses), device="cpu")]
        while pending:
            places = pending.pop()
            if len(places) > (size := self._choose_size(group)):
                pending.append(places[size:])
                places = places[:size]
            try:
                computed = self._compute(group, places)
            except Diverged as error:
                pending += [places[error.labels == each] for each in error.labels.unique()]
                continue
            if computed is None:
                pending.append(places)
                continue
            self._add(totals, computed, counts[places])
            losses[places] = computed.losses.double().cpu()
        return losses

    def _choose_size(self, group: Group) -> int:
        size = sum(each[0].numel() for each in group.tensors.values())
        if self._together is None or self._together.entries is None:
            self._first_size = max(1, size)
            return 1
        entries = self._together.entries * max(1.0, size / self._first_size) ** 2  # as for attention
        most = _HOST_ENTRIES if self._trained[0].is_cpu else _DEVICE_ENTRIES
        return max(1, int(most / max(1.0, entries)))

    def _compute(self, group: Group, places: Tensor) -> Computed | None:
        """Return the gradients of some people; None if they have to be computed one by one."""
        trace = self._trace
        if not group.tensors.keys() >= set(trace.inputs):
            self._together = None
        with trace.restore_attributes():
            if self._together is None:
                if len(places) > 1:
                    return None
                return compute_alone(trace, self._trained, group.take(int(places[0])), group.rows)
            try:
                batches = {path: select(group.tensors[path], places) for path in trace.inputs}
                return self._together.compute(batches, len(places), group.rows)
            except (Diverged, QuorateError):
                raise
            except Exception:  # `vmap` lacks some operators; any other error comes again for one person
                self._together = None
                return None

    @torch.no_grad()
    def _add(self, totals: Sequence[Tensor], computed: Computed, counts: Tensor) -> None:
        if not computed.gradients:
            return
        if (computed.weights > self.largest * _ROUNDING).any():
            raise QuorateError(*_OWN_WEIGHTS)
        device = totals[0].device
        with torch.autocast(device.type, enabled=False):
            norms = torch.stack([each.compute_squares().to(device) for each in computed.gradients.values()])
            norms = norms.sum(0).sqrt()
            limits = self._max_norm * computed.weights.to(norms).nan_to_num(0.0).clamp(0, self.largest)
            factors = torch.where(norms > limits, limits / norms, 1.0) * counts.to(device) / self.largest
            is_dropped = None
            if not norms.isfinite().all():  # a lost step would show that these people were drawn
                self.has_dropped = True
                is_dropped = ~norms.isfinite()
                factors = factors.masked_fill(is_dropped, 0)
            for number, each in computed.gradients.items():
                each.add_to(totals[number], factors.to(totals[number]), is_dropped)
