"""A model whose parameters are sharded over all workers; each part is gathered for its computation, then freed.

While one part computes, the next part's parameters are being gathered, and the previous part's gradient is being sent
to its owners. Parameters that several parts use are gathered for each of them; the full gradients of the later uses are
kept until that of the first use is computed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from quorate.core.layout import Layout, PartOfModel
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.exchange.collectives.common.halves import all_gather, gather
from quorate.exchange.exchange import Exchange
from quorate.programs.parallel.shared_gradients import average_gradient_shard
from quorate.training.gradient import Batch
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.splitting.gathered_part import GatheredPart
from quorate.training.splitting.model_stage import ForwardPass

_TEST_BATCH = 2_000  # samples, to bound the memory of an evaluation
_FORWARD = 1 / 3  # of the time of a gradient


class ShardedModel:
    """One worker's shards of a model, with the passes that gather and free its parts.

    Args:
        divide: (layout of a part, number of elements in earlier parts) -> number of elements in each worker's shard.
        keep: whether gathered parameters are kept until the backward pass.
    """

    def __init__(
        self, node: Node, training: DividedTraining, divide: Callable[[Layout, int], list[int]], *, keep: bool
    ) -> None:
        """Build the model part by part, keeping only this worker's shard of each part's initial parameters."""
        self._node, self._training, self._keep = node, training, keep
        names = _group_units_into_parts(training)
        self.parts, self.sizes, self.initial = list[GatheredPart](), list[list[int]](), list[Tensor]()
        start = 0
        for number, module in enumerate(training.build_each(names)):
            part = GatheredPart(training, number, names[number], len(names) - 1, module)
            sizes = divide(part.layout, start)
            self.parts.append(part)
            self.sizes.append(sizes)
            self.initial.append(part.take_initial().split(sizes)[node.rank].clone())
            start += part.layout.numel
        part_of = {unit: number for number, units in enumerate(names) for unit in units}
        self._tied = [
            {alias: (part_of[training.unit_of[name]], name) for alias, name in part.tied.items()} for part in self.parts
        ]
        self._needs = [{number, *(each for each, _ in tied.values())} for number, tied in enumerate(self._tied)]
        work = [sum(training.costs[unit] for unit in part.names) for part in self.parts]
        self._work = [each / sum(work) if sum(work) else 1 / len(work) for each in work]
        self._whole, self._coming = dict[int, Tensor](), dict[int, Awaitable[Tensor]]()

    def layout_of_share(self, number: int) -> Layout:
        """Return the layout of this worker's shard of a part."""
        sizes, rank = self.sizes[number], self._node.rank
        return self.parts[number].layout.between(sum(sizes[:rank]), sum(sizes[: rank + 1]))

    def _prefetch(self, shares: Sequence[Tensor], number: int) -> None:
        """Start gathering the parameters that a part needs."""
        for each in sorted(self._needs[number]):
            if each not in self._whole and each not in self._coming:
                self._coming[each] = all_gather(self._node, shares[each], self.sizes[each])

    async def _gather_part(self, shares: Sequence[Tensor], number: int) -> tuple[Tensor, dict[str, Tensor]]:
        """Gather and return a part's full parameters, and the tied parameters of earlier parts by their names in it."""
        self._prefetch(shares, number)
        for each in sorted(self._needs[number]):
            if each in self._coming:
                self._whole[each] = await self._coming.pop(each)
        views = {each: self.parts[each].layout.views(self._whole[each]) for each in self._needs[number] - {number}}
        tied = {alias: views[each][f"model.{name}"] for alias, (each, name) in self._tied[number].items()}
        return self._whole[number], tied

    def _free(self, later: Sequence[int]) -> None:
        """Free the gathered parameters that the upcoming parts don't need."""
        needed = {each for number in (later if self._keep else later[:1]) for each in self._needs[number]}
        self._whole = {each: tensor for each, tensor in self._whole.items() if each in needed}

    async def gradient(
        self,
        shares: Sequence[Tensor],
        batch: Batch,
        exchange: Exchange,
        at: StepContext,
        use: Callable[[int, Tensor], Awaitable[None]],
    ) -> float:
        """Run forward and backward passes on a batch, pass each averaged gradient shard to `use`, and return the loss.

        Args:
            shares: this worker's parameter shards, one for each part.
            use: called for each part, last first, with its number and this worker's shard of its average gradient.
        """
        node, training, last = self._node, self._training, len(self.parts) - 1
        order = [*range(last + 1), *range(last, -1, -1)]
        x, y = training.train.take(batch.indices, batch.rand, batch.stream)
        done, loss, derivative = dict[int, ForwardPass](), 0.0, None
        of_later: dict[int, dict[str, Tensor]] = {number: {} for number in range(last + 1)}
        averaging: tuple[int, Awaitable[Tensor]] | None = None
        for place, number in enumerate(order):
            part, (parameters, tied) = self.parts[number], await self._gather_part(shares, number)
            if place < len(order) - 1:
                self._prefetch(shares, order[place + 1])
            if place <= last:
                cost = _FORWARD * self._work[number] * batch.size
                done[number] = await node.compute(part.forward, parameters, tied, x, y, batch, samples=cost)
                x = done[number].output
                if number == last:
                    assert isinstance(x, Tensor)
                    loss = float(x)
                del parameters, tied
                self._free(order[place + 1 :])
                continue
            cost = (1 - _FORWARD) * self._work[number] * batch.size
            derivative, gradient, of_tied = await node.compute(
                part.backward, done.pop(number), parameters, tied, derivative, of_later[number], batch, samples=cost
            )
            del parameters, tied, of_later[number]
            self._free(order[place + 1 :])
            for alias, each in of_tied.items():
                first, name = self._tied[number][alias]
                earlier = of_later[first].get(name)
                of_later[first][name] = each if earlier is None else earlier + each
            if averaging is not None:
                await use(averaging[0], await averaging[1])
            within = at._replace(rand=at.rand.fold("part", number))
            averaging = (
                number,
                average_gradient_shard(node, exchange, gradient, self.sizes[number], within, training.weights),
            )
            del gradient, of_tied
        assert averaging is not None
        await use(averaging[0], await averaging[1])
        return loss

    async def evaluate(self, shares: Sequence[Tensor]) -> dict[str, float]:
        """Evaluate the model on the test data, of which each worker takes some batches.

        Returns:
            The metrics on rank 0, {} on the others.
        """
        node, test, found = self._node, self._training.task.test, dict[int, Tensor]()
        targets, last = list[Any](), len(self.parts) - 1
        batches = iter(test.batches(_TEST_BATCH) if len(test) else ())  # they may be smaller than that
        while taken := list(islice(batches, node.size)):
            first = len(targets)
            batch = first + node.rank
            targets += [y for _, y in taken]
            x = taken[node.rank][0] if node.rank < len(taken) else None
            for number in range(last + 1):
                parameters, tied = await self._gather_part(shares, number)
                if x is not None:
                    cost = _FORWARD * self._work[number] * len(taken[node.rank][1])
                    x = await node.compute(self.parts[number].outputs, parameters, tied, x, batch, samples=cost)
                del parameters, tied
                self._free([number + 1] if number < last else [])
            if node.rank:
                if x is not None:
                    await node.send(0, (x,))
                continue
            assert x is not None
            found[first] = x
            for rank in range(1, len(taken)):
                like = self._training.outputs_like(len(taken[rank][1]))[-1]
                assert isinstance(like, Tensor)
                empty = torch.empty(like.shape, dtype=like.dtype, device=self._training.device)
                found[first + rank] = (await node.recv(rank, (empty,)))[1][0]
        if not found:
            return {}
        outputs = torch.cat([found[each] for each in sorted(found)])
        return self._training.measure_outputs(outputs, torch.cat(targets))[0]

    async def gather_whole_parts(self, shares: Sequence[Tensor]) -> PartOfModel:
        """Gather each part of the model in full on one worker, balancing memory, and return this worker's parts."""
        node, training, held, owners = self._node, self._training, [0] * self._node.size, list[int]()
        for part in self.parts:
            owners.append(held.index(min(held)))
            held[owners[-1]] += part.layout.numel
        mine = [part for part, owner in zip(self.parts, owners, strict=True) if owner == node.rank]
        layout = training.layout_of([name for part in mine for name in part.names])
        parameters = torch.empty(layout.numel, dtype=layout.dtype, device=training.device)
        views = layout.views(parameters)
        for number, (part, owner) in enumerate(zip(self.parts, owners, strict=True)):
            whole = await gather(node, shares[number], self.sizes[number], owner)
            for name, each in part.layout.views(whole).items() if whole is not None else ():
                views[name].copy_(each)
        untrained = {name: tensor for part in mine for name, tensor in part.untrained_state().items()}
        return PartOfModel(layout, parameters, untrained)


def _group_units_into_parts(training: DividedTraining) -> list[list[str]]:
    """Group the model's unit names into parts, each with one unit that has parameters of its own."""
    parts = list[list[str]]()
    for name in training.units:
        trained = bool(training.layout_of([name]).parameters.numel)
        if not parts or (trained and any(training.layout_of([each]).parameters.numel for each in parts[-1])):
            parts.append([])
        parts[-1].append(name)
    return parts
