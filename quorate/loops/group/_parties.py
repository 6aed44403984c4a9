"""The parties of `quorate.loops._parties` in a process group, where each process sums a part of each term."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn

from quorate.core.messages import Message
from quorate.loops._losses.watch import LossWatch
from quorate.loops._parties import codes
from quorate.loops._parties.batch_norm import CommonBatchNorm
from quorate.loops._parties.metrics import NO_ROWS, OWN_MODELS
from quorate.loops._parties.party import ALIKE, SHARING, Party, describe_traffic, describe_uncorrected_norm
from quorate.loops._parties.shared_gradients import SharedGradients
from quorate.loops._parties.sums import OwnMetrics, Pooled, Summed
from quorate.loops._parties.tallies import add_tallies
from quorate.loops.group._gradients_view import GradientsView, Marks
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.replicas import Replicas
from quorate.loops.script._boost import RateFactors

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
        gathered = self._replicas.gather_json([own.rows, dict(own.values), own.is_of_own_model])
        if any(is_of_own_model for _, _, is_of_own_model in gathered):
            return Pooled(problem=OWN_MODELS)
        parts = [(rows, values) for rows, values, _ in gathered]
        sizes = [rows for rows, _ in parts if rows]
        if not sizes:
            return Pooled(problem=NO_ROWS)
        means = {name: each.compute_mean() for name, each in add_tallies(parts).items()}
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
            return Summed(node.size, sums, are_current=True)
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


class GroupSharing:
    """Gives "auto" the exchange of shared gradients, for each optimizer of a loop."""

    def __init__(self, party: Party, model: nn.Module, loops: Sequence[OptimizerLoop], watch: LossWatch | None) -> None:
        self._watch = watch
        self._party = party
        self._model = model
        self._loops = loops
        self._hooks = ExitStack()
        self._norms: CommonBatchNorm | None = None
        self._shared: dict[int, tuple[GradientsView, SharedGradients]] = {}

    def offer(self) -> None:
        """Tell the programs, before they start."""
        for number, loop in enumerate(self._loops):
            loop._share = partial(self._exchange, number)
            loop.training.can_share_gradients = True
            loop.training.shares_gradients = self._party.own is not None
        if self._party.own is not None:
            self._correct_norms()

    def _correct_norms(self) -> CommonBatchNorm:
        if self._norms is None:
            self._norms = CommonBatchNorm(self._model, self._hooks)
            for name in self._norms.uncorrected[:1]:
                self._party.warn(describe_uncorrected_norm(name, can_be_corrected=False))
        return self._norms

    def _exchange(self, number: int, is_scaled: bool) -> None:
        loop = self._loops[number]
        view = loop._gradients
        if number not in self._shared or self._shared[number][0] is not view:  # the program has started again
            norms = None if number else self._correct_norms()
            layout = loop.layout.parameters
            shared = SharedGradients(self._party, number, loop.optimizer, view, layout, norms, self._watch)
            self._shared[number] = (view, shared)
            self._party.is_behind = self._is_absent
            size = describe_traffic(2 * layout.numel)
            if self._party.wants_exact:
                size = describe_traffic(2 * layout.numel, bits=32)
            self._party.log(SHARING.format(size=size))
        self._average_statistics(number)
        self._shared[number][1].exchange(loop.steps - 1, is_scaled)
        loop.training.are_data_alike = self._shared[number][1].are_alike

    def _is_absent(self) -> bool:
        return self._loops[0].training.rates.is_absent

    def _average_statistics(self, number: int) -> None:
        """Give all processes the weighted mean of their running statistics' changes."""
        loop = self._loops[number]
        if not loop.layout.buffers:
            return
        place = slice(loop.layout.parameters.numel, loop.layout.numel)
        layout = loop.layout.between(place.start, place.stop)
        view = loop._gradients
        change = view.read_update(place, layout, view.old_statistics.clone(), Marks.NOWHERE)
        mean = loop._replicas.all_reduce(change, self._party.weight / loop._replicas.size).wait()
        view.write_aggregate(place, layout, mean, Marks.NOWHERE)

    def take_factors(self, number: int) -> RateFactors | None:
        """Return the factors of an update; None unless its gradients are shared ones."""
        if self._loops[number]._has_shared:
            return self._shared[number][1].get_factors()
        if self._shared.pop(number, None) is not None:
            loop = self._loops[number]
            self._party.log(f"step {loop.training.outlook.earlier_steps + loop.steps}: {ALIKE}")
        if not number:
            self.close()
        return None

    def close(self) -> None:
        """Give the layers of BatchNorm their own statistics again."""
        self._hooks.close()
        self._norms = None
