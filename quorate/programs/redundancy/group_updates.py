"""The updates of groups of replicas, whose members hold the same shards, and their forgery by Byzantine members."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.core.errors import RunError
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.exchange.adversary import Adversary
from quorate.privacy.fixed_point import FixedPoint
from quorate.programs.redundancy.group_keys import Roles
from quorate.training.training import Training


@dataclass(frozen=True)
class GroupUpdates:
    """Computes the updates of groups.

    Args:
        batch: samples per shard and step; "full": all.
        adversary: the adversary of a simulated attack; None without one.
    """

    training: Training
    roles: Roles
    batch: int | Literal["full"]
    adversary: Adversary | None = None

    def is_byzantine(self, at: StepContext) -> bool:
        """Return whether a worker is Byzantine in a step."""
        return self.adversary is not None and at.rank in self.adversary.byzantine(at.step, at.size)

    async def compute(
        self, node: Node, parameters: Tensor, at: StepContext, group: int | None = None
    ) -> tuple[float, Tensor]:
        """Return the mean loss and the weighted gradient sum (d,) of a group's shards.

        The default is this worker's group.
        """
        training, group = self.training, self.roles.group_index(at.rank) if group is None else group
        coming = []
        for member in self.roles.groups[group]:
            if member == at.rank and self.is_byzantine(at):  # it may have poisoned its own samples
                batch = training.batch(member, at.step, self.batch)
                coming.append(node.compute(training.gradient, parameters, batch, samples=batch.size))
            else:
                batch = training.original_batch(member, at.step, self.batch)
                gradient = training.replicated_batches.gradient  # once for all workers of a simulation
                coming.append(node.compute(gradient, parameters, (batch,), 0, samples=batch.size))
        computed = [await each for each in coming]
        weights = shard_weights(training, self.roles.groups[group])
        loss = sum(value * weight for weight, (value, _) in zip(weights, computed, strict=True)) / sum(weights)
        return loss, await node.compute(weighted_sum, [gradient for _, gradient in computed], weights)

    async def forge_update(
        self, node: Node, parameters: Tensor, at: StepContext, own: Tensor, largest: float
    ) -> Tensor | None:
        """Return the update (d,) that a Byzantine worker forges, with entries in range; None if it sends nothing.

        Args:
            own: the update (d,) of its group.
            largest: the largest magnitude of an entry.
        """
        assert self.adversary is not None
        known = [own]
        if self.adversary.knowledge == "all":
            known = [(await self.compute(node, parameters, at, group))[1] for group in range(len(self.roles.groups))]
        return await node.compute(_forge_in_range, self.adversary, own, torch.stack(known), at, largest)


@dataclass(frozen=True)
class Decoding:
    """A callable that decodes a fixed-point sum (d,); instances compare equal, so a simulation decodes a sum once."""

    encoding: FixedPoint
    dtype: torch.dtype

    def __call__(self, total: Tensor) -> Tensor:
        """Return the sum (d,) as real numbers."""
        return self.encoding.decode(total).to(self.dtype)


def encode_update(encoding: FixedPoint, update: Tensor) -> Tensor:
    """Encode an update (d,) as 32-bit fixed-point words, on the CPU, where they are masked and hashed.

    Raises:
        RunError: if an entry is out of range, or not finite.
    """
    largest = float(update.abs().max())
    if not largest <= encoding.limit:
        raise RunError(
            f"an entry of a group's update is {largest:g}, and the encoding takes up to {encoding.limit:g}",
            f"largest = {2 * largest:.3g} in [program]" if largest < 1e6 else "a smaller learning rate",
        )
    return encoding.encode(update).cpu()


def shard_weights(training: Training, workers: Sequence[int]) -> list[float]:
    """Return the weights of some workers' shards in the mean over all samples."""
    return [1 / training.size if training.weights is None else training.weights[rank] for rank in workers]


def weighted_sum(gradients: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Return the sum (d,) of gradients (d,) times their weights, added in their order."""
    total = gradients[0] * weights[0]
    for gradient, weight in zip(gradients[1:], weights[1:], strict=True):
        total.add_(gradient, alpha=weight)
    return total


def _forge_in_range(adversary: Adversary, own: Tensor, known: Tensor, at: StepContext, largest: float) -> Tensor | None:
    """Forge an update with the adversary's attack, clamped to the encoding's range; None if it sends nothing."""
    attack: Attack = adversary.attack
    view = AdversaryView(own, known, adversary.byzantine(at.step, at.size), at._replace(rand=adversary.rand))
    forged = attack.forge(view)
    return None if forged is None else torch.nan_to_num(forged).clamp(-largest, largest)
