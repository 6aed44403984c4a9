"""The parties of `quorate.loops.parties` in a process group, where each process sums a part of each term."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.loops.node.replicas import Replicas
from quorate.loops.parties.binned import Binning
from quorate.loops.parties.metrics import NO_ROWS, OTHER_FORMS, OWN_MODELS
from quorate.loops.parties.sums import OwnMetrics, Pooled, Summed
from quorate.loops.parties.tallies import add_tallies
from quorate.loops.step import codes

_HOST = torch.device("cpu")


class GroupSums:
    """See `Sums`."""

    hides_weights = False

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._residuals: dict[str, Tensor] = {}  # of this process's part of each sum

    def count(self, name: str, numbers: Sequence[float]) -> Sequence[float]:
        """Gather the numbers, and add them up."""
        rows = self._replicas.gather_json(list(numbers))
        return [len(rows), *map(sum, zip(*rows, strict=True))]

    def pool(self, own: OwnMetrics) -> Pooled:
        """Add up a validation; the script keeps its best model itself."""
        binning = Binning(own.counted)
        gathered = self._replicas.gather_json([own.rows, dict(own.values), own.is_of_own_model, binning.forms])
        if any(is_of_own_model for _, _, is_of_own_model, _ in gathered):
            return Pooled(problem=OWN_MODELS)
        if any(forms != gathered[0][-1] for *_, forms in gathered):
            return Pooled(problem=OTHER_FORMS)
        parts = [(rows, values) for rows, values, *_ in gathered]
        sizes = [rows for rows, _ in parts if rows]
        if not sizes:
            return Pooled(problem=NO_ROWS)
        means = {name: each.compute_mean() for name, each in add_tallies(parts).items()}
        means |= binning.run(lambda counts: self._replicas.node.all_reduce(counts).wait(), sum(sizes), len(sizes))
        return Pooled(len(sizes), sum(sizes), means, note="validation")

    def _exchange(self, messages: Sequence[Message], likes: Sequence[Message]) -> list[Message]:
        """Send each process its message, and return the one that each has sent; its first tensor has any length."""
        node = self._replicas.node
        own = [(torch.tensor([len(each[0])], device=_HOST),) for each in messages]
        lengths = [int(each) for (each,) in node.all_to_all(own, own).wait()]
        expected = [
            tuple(torch.empty_like(each, device=_HOST) for each in (like[0][:length], *like[1:]))
            for like, length in zip(likes, lengths, strict=True)
        ]
        received: list[Message] = node.all_to_all(messages, expected).wait()
        return received

    def add(
        self, name: str, numbers: Tensor, values: Tensor | None, spacing: float | None, is_fault: bool, is_scaled: bool
    ) -> Summed:
        """Scatter the terms, and gather the sums. One process's fault is that of all, as with DDP."""
        node = self._replicas.node
        vector = torch.zeros(0, device=_HOST) if values is None else values
        if is_fault:
            vector.zero_()
            numbers = torch.zeros_like(numbers)
        if spacing is None:
            return self._add_exactly(numbers, vector, is_fault)
        parts = vector.tensor_split(node.size)
        fault = torch.tensor([float(is_fault)], device=_HOST)
        exact = [torch.cat([fault, each.float()]) for each in numbers.tensor_split(node.size)]
        likes = [(*codes.describe(len(part)), each) for part, each in zip(parts, exact, strict=True)]
        messages = [(*codes.take(part, spacing), each) for part, each in zip(parts, exact, strict=True)]
        received = self._exchange(messages, [likes[node.rank]] * node.size)

        length = len(parts[node.rank])
        total = self._residuals.get(name)
        if total is None or len(total) != length:
            total = torch.zeros(length, device=vector.device)
        for message in received:
            total += codes.decode(message[:2], length, vector.device)
        self._residuals[name] = total
        own_sum = torch.stack([each[2] for each in received]).double().sum(0).float()
        own = (*codes.take(total, codes.choose_spacing(codes.measure(total), len(vector))), own_sum)
        received = self._exchange([own] * node.size, likes)

        if own_sum[0] > 0:
            return Summed(0, has_overflow=True)
        sums = torch.cat([each[2][1:] for each in received]).double()
        if values is None:
            return Summed(node.size, sums)
        pairs = zip(received, parts, strict=True)
        return Summed(
            node.size, sums, torch.cat([codes.decode(one[:2], len(part), part.device) for one, part in pairs])
        )

    def _add_exactly(self, numbers: Tensor, values: Tensor, is_fault: bool) -> Summed:
        node = self._replicas.node
        sums = node._gather_numbers(torch.cat([numbers.new_tensor([is_fault]), numbers])).sum(0)
        if sums[0] > 0:
            return Summed(0, has_overflow=True)
        total = node.all_reduce(values.clone()).wait()
        values.zero_()
        return Summed(node.size, sums[1:], total)
