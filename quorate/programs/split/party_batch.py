"""One batch of vertical split learning: rank 0 joins the activations of all parties, and returns derivatives."""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.core.prng import Rand
from quorate.programs.split.activation_channel import BACKWARD, FORWARD, ActivationChannel, with_noise
from quorate.tasks.vertical import TOP
from quorate.tasks.vertical.binned import Inputs
from quorate.training.gradient import Batch
from quorate.training.splitting.party_parts import PartyParts
from quorate.training.splitting.split_model import ModelPart
from quorate.training.training import Training

ACTIVATIONS, DERIVATIVES, TEST_ACTIVATIONS = 11, 12, 13  # tags
_TEST_ROWS = 2_000
"""Rows of a message in an evaluation."""


@dataclass(frozen=True)
class PartyRows:
    """One party's columns and labels for the rows that all parties have in common.

    Args:
        x: (n, inputs), for training.
        test_x: (t, inputs), for the evaluation.
        y: (n,), and test_y (t,): the labels; empty if another party has them.
    """

    x: Inputs
    test_x: Inputs
    y: Tensor
    test_y: Tensor


@dataclass(frozen=True)
class PartyBatch:
    """Runs a batch of vertical split learning, either on a party without labels or on rank 0.

    Args:
        names: the parties' names, by rank.
        noise: standard deviation of the noise on activations that are sent.
    """

    node: Node
    training: Training
    names: tuple[str, ...]
    parts: PartyParts
    rows: PartyRows
    channel: ActivationChannel
    noise: float

    @cached_property
    def _own(self) -> ModelPart | None:
        """This party's layers; None if it has the labels only."""
        return self.parts.get(self.names[self.node.rank])

    @cached_property
    def _senders(self) -> dict[int, ModelPart]:
        """The layers of the parties that send activations, by rank."""
        return {rank: self.parts[name] for rank, name in enumerate(self.names) if rank}

    def _send(self, activations: Tensor, step: int, tag: int, secret: Rand) -> Awaitable[None]:
        """Add noise to activations and send them to rank 0."""
        return self.channel.send(0, with_noise(activations, self.noise, secret), step, tag)

    async def train(self, parameters: Tensor, batch: Batch, step: int) -> Tensor:
        """Run a batch on a party without labels, and return its gradient (k,).

        The party sends activations and receives derivatives.
        """
        part = self._own
        assert part is not None
        cost = part.share * batch.size
        done = await self.node.compute(
            part.forward, parameters, self.rows.x[batch.indices], batch, samples=FORWARD * cost
        )
        sending = self._send(done.output, step, ACTIVATIONS, self.node.secret().fold("noise", step))
        derivative = await self.channel.receive(0, done.output, step, DERIVATIVES)
        gradient, _ = await self.node.compute(part.backward, done, derivative, samples=BACKWARD * cost)
        await sending
        return gradient

    async def train_top(self, parameters: Tensor, batch: Batch, step: int) -> tuple[float, Tensor]:
        """Run a batch on rank 0: return the loss, and the gradient (k,) of its own layers and the top model."""
        node, top, part = self.node, self.parts[TOP], self._own
        own, above = parameters.split([parameters.numel() - top.layout.numel, top.layout.numel])
        outputs, done, cost = list[Tensor](), None, 0.0 if part is None else part.share * batch.size
        if part is not None:
            x = self.rows.x[batch.indices]
            done = await node.compute(part.forward, own, x, batch, samples=FORWARD * cost)
            outputs.append(done.output)
        for rank, its in self._senders.items():
            outputs.append(await self.channel.receive(rank, its.output_like(batch.size), step, ACTIVATIONS))
        joined, y = torch.cat(outputs, dim=1), self.rows.y[batch.indices]
        loss, gradient, by_joined = await node.compute(
            top.loss_and_gradient, above, joined, y, batch, samples=top.share * batch.size
        )
        derivatives = [each.contiguous() for each in by_joined.split([each.shape[1] for each in outputs], dim=1)]
        first = [] if done is None else [derivatives.pop(0)]
        sending = [
            self.channel.send(rank, derivative, step, DERIVATIVES)
            for rank, derivative in zip(self._senders, derivatives, strict=True)
        ]
        if part is not None and done is not None:
            below, _ = await node.compute(part.backward, done, *first, samples=BACKWARD * cost)
            gradient = torch.cat([below, gradient])
        for each in sending:
            await each
        return loss, gradient

    async def evaluate(self, parameters: Tensor, step: int) -> dict[str, float]:
        """Evaluate the model on the common test rows: rank 0 returns the metrics, and the others {}."""
        node, part, top, secret = self.node, self._own, self.parts[TOP], self.node.secret()
        split = parameters.numel() - (0 if node.rank else top.layout.numel)
        found = list[Tensor]()
        for place, x in enumerate(self.rows.test_x.split(_TEST_ROWS)):
            outputs = list[Tensor]()
            if part is not None:
                samples = FORWARD * part.share * len(x)
                outputs.append(await node.compute(part.outputs, parameters[:split], x, place, samples=samples))
            if node.rank:
                await self._send(outputs[0], step, TEST_ACTIVATIONS, secret.fold("test noise", step, place))
                continue
            for rank, its in self._senders.items():
                outputs.append(await self.channel.receive(rank, its.output_like(len(x)), step, TEST_ACTIVATIONS))
            joined, samples = torch.cat(outputs, dim=1), FORWARD * top.share * len(x)
            found.append(await node.compute(top.outputs, parameters[split:], joined, place, samples=samples))
        return self.training.measure_outputs(torch.cat(found), self.rows.test_y)[0] if found else {}
