"""One batch of split learning: activations go to the server, derivatives of the loss come back."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from math import nan
from typing import Literal

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.programs.split.activation_channel import BACKWARD, FORWARD, ActivationChannel, with_noise
from quorate.training.gradient import Batch
from quorate.training.splitting.split_model import JoinedParts, ModelPart
from quorate.training.training import Training

ACTIVATIONS, DERIVATIVES, LABELS, OUTPUTS, OUTPUT_DERIVATIVES = range(11, 16)  # tags


@dataclass(frozen=True)
class SplitBatch:
    """Runs a batch of split learning, either as a client or as the server.

    Args:
        parts: the model's parts: the clients' first layers, the server's layers and, if the clients keep their labels,
            the last layers.
        size: the batch size.
        noise: standard deviation of the noise on activations.
    """

    node: Node
    training: Training
    parts: list[ModelPart]
    channel: ActivationChannel
    size: int | Literal["full"]
    noise: float

    @cached_property
    def _label(self) -> Tensor:
        """A sample label, as a template for the shape and dtype of labels."""
        _, y = self.training.train.take(torch.arange(1), self.training.rand, ("trial",))
        assert isinstance(y, Tensor)
        return y

    async def train(self, parameters: Tensor, step: int) -> tuple[float, Tensor]:
        """Run a client's side of a batch, and return the loss and the gradient of the client's layers.

        Args:
            parameters: (k,), the parameters of the clients' layers.

        Returns:
            The loss, NaN if the server has computed it, and the gradient (k,).
        """
        node, server, channel = self.node, self.node.size - 1, self.channel
        batch, (first, _, *ends) = self.training.batch(node.rank, step, self.size), self.parts
        own = self._of_client.divide(parameters)
        x, y = self.training.train.take(batch.indices, batch.rand, batch.stream)
        done = await node.compute(first.forward, own[0], x, batch, samples=FORWARD * first.share * batch.size)
        activations = with_noise(done.output, self.noise, node.secret().fold("noise", step))
        sending, loss, rest = [channel.send(server, activations, step, ACTIVATIONS)], nan, list[Tensor]()
        if ends:
            outputs = await channel.receive(server, self.parts[1].output_like(batch.size), step, OUTPUTS)
            loss, gradient, derivative = await self._loss_and_gradients(ends[0], own[1], outputs, y, batch)
            sending.append(channel.send(server, derivative, step, OUTPUT_DERIVATIVES))
            rest = [gradient]
        else:
            sending.append(node.send(server, (y,), LABELS))
        derivative = await channel.receive(server, activations, step, DERIVATIVES)
        cost = BACKWARD * first.share * batch.size
        gradient, _ = await node.compute(first.backward, done, derivative, samples=cost)
        for each in sending:
            await each
        return loss, self._of_client.join([gradient, *rest])

    @cached_property
    def _of_client(self) -> JoinedParts:
        """The model parts that a client holds, joined into one parameter vector."""
        return JoinedParts([self.parts[0], *self.parts[2:]])

    async def serve(self, client: int, parameters: Tensor, step: int) -> tuple[float, Tensor]:
        """Run the server's side of a client's batch, and return the loss and the server's gradient; see `train`.

        Raises:
            Departed: if the client has failed.
        """
        node, channel = self.node, self.channel
        batch, (first, middle, *ends) = self.training.batch(client, step, self.size), self.parts
        activations = await channel.receive(client, first.output_like(batch.size), step, ACTIVATIONS)
        if ends:
            cost = middle.share * batch.size
            done = await node.compute(middle.forward, parameters, activations, batch, samples=FORWARD * cost)
            await channel.send(client, done.output, step, OUTPUTS)
            received = await channel.receive(client, done.output, step, OUTPUT_DERIVATIVES)
            gradient, derivative = await node.compute(middle.backward, done, received, samples=BACKWARD * cost)
            assert derivative is not None
            loss = nan
        else:
            like = self._label.new_empty(batch.size, *self._label.shape[1:])
            _, (y,) = await node.recv(client, (like,), LABELS)
            loss, gradient, derivative = await self._loss_and_gradients(middle, parameters, activations, y, batch)
        await channel.send(client, derivative, step, DERIVATIVES)
        return loss, gradient

    async def _loss_and_gradients(
        self, part: ModelPart, parameters: Tensor, x: Tensor, y: Tensor, batch: Batch
    ) -> tuple[float, Tensor, Tensor]:
        """Compute the loss of the last part, with its gradients by the part's parameters and by its input."""
        cost = part.share * batch.size
        return await self.node.compute(part.loss_and_gradient, parameters, x, y, batch, samples=cost)
