"""Split learning: clients have the first layers of the model and the data, a server has the other layers.

Clients send the activations at the cut, and receive the derivatives of the loss by them; data never leave a client. The
last rank is the server. Rank 0 is a client that also holds the parameters of the clients' layers: the others fetch them
and return their gradients, so that the server sees neither. Without codec and noise, a run equals training of the whole
model, bit for bit: by one batch after the other, or, with `parallel`, by `synchronous_sgd`.

Activations reveal inputs. [distance_correlation] lowers that (NoPeek), but not what a malicious server gains that sends
other derivatives (feature-space hijacking). The server knows the clients' initial parameters, which follow from the
recipe's seed. Rank 0 sees the gradient of each client's layers.

Sources: Gupta and Raskar, "Distributed learning of deep neural network over multiple agents", Journal of Network and
Computer Applications 2018, algorithm 1; Vepakomma, Gupta, Swedish and Raskar, "Split learning for health", 2018,
section 2 (U-shaped); Thapa, Arachchige, Camtepe and Sun, "SplitFed: when federated learning meets split learning", AAAI
2022, algorithms 1 and 2 (parallel clients).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import nan
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Departed, Node
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, PlainStepSetup, Plan, Traits, with_model_check, with_plan, with_traits
from quorate.programs.common.schedulers import align_scheduler
from quorate.programs.split.activation_channel import ActivationChannel, require_activations_only
from quorate.programs.split.split_batch import SplitBatch
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.split_model import JoinedParts, ModelPart, split_model
from quorate.training.training import Training

PARAMETERS, GRADIENT, SERVER_PART, FINAL = 1, 2, 3, 4  # tags


def _plan(
    size: int,
    *,
    optimizer: Optimizer,
    parallel: bool,
    last: int,
    cut: int = 2,
    exchange: Exchange | None = None,
    **_: Any,
) -> Plan:
    """Validate the settings; return a `Plan` in which the last rank is the server and the rest are clients."""
    if size < 2:
        raise RecipeError("split learning needs a client and a server, got 1 worker", "workers = 2")
    require_activations_only("split_learning", optimizer, exchange)
    clients = "all in each step" if parallel else "one after the other"
    together = min(size - 1, 2) if parallel else 1
    return Plan(
        size - 1,
        may_leave=frozenset(range(1, size - 1)),
        collective=False,
        uses_point_to_point=True,
        summary=(
            ("clients", f"{size - 1}, {clients}; the last rank is the server"),
            ("labels", "stay with the clients" if last else "are sent to the server"),
        ),
        plain_step=PlainStepSetup(together + 1, together, settings={"noise": 0.0}),
        sends_gradients=False,
        takes_turns=not parallel,
        client_layers=(cut, last),
        replaceable=False,
        exchange_use=ExchangeUse.CODEC,
    )


def _require_divisible(training: Training, *, cut: int, last: int, **_: object) -> None:
    """Raise if the model can't be split into the clients' and the server's layers at these cuts."""
    split_model(training, cut, last)


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
@with_model_check(_require_divisible)
async def split_learning(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    cut: Annotated[int, Field(ge=1)] = 2,
    last: Annotated[int, Field(ge=0)] = 0,
    parallel: bool = False,
    noise: Annotated[float, Field(ge=0)] = 0.0,
    learning_rate: LearningRate = constant,
) -> Tensor:
    """Train for a number of steps. A client that fails, other than rank 0, costs its batches only.

    Args:
        steps: number of updates, at least 1.
        batch: samples per client and step; "full": all samples of the client.
        cut: number of first layers that the clients have. The layers are the model's children if it only applies them
            in order, else the modules that its `forward` calls.
        last: number of last layers that the clients have, too; they then keep their labels (U-shaped).
        parallel: all clients train in each step, and their gradients are averaged (SplitFed); else they take turns.
        noise: standard deviation of Gaussian noise on the activations that are sent.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The parameters (d,), equal on all clients; on the server, those of its layers.
    """
    server = _plan(node.size, optimizer=optimizer, parallel=parallel, last=last, exchange=exchange).trainers
    parts = split_model(training, cut, last)
    of_server, of_clients = JoinedParts(parts[1:2]), JoinedParts([parts[0], *parts[2:]])
    own = of_server if node.rank == server else of_clients
    initial = own.initial
    update = optimizer._update_part(own.layout, training.layout)
    # Two ranks hold parameters: the server those of its layers, and rank 0 those of the clients' layers.
    holds = node.rank in (0, server)
    start, _, state = node.restore({}, {"part": initial, "optimizer": {}} if holds else {})
    parameters, optimizer_state = leaf(state, "part") if holds else initial, branch(state, "optimizer")
    channel = ActivationChannel(node, exchange.codec, training.rand, exchange.on_coding)
    split = SplitBatch(node, training, parts, channel, batch, noise)
    for step in range(start, steps):
        clients = range(server) if parallel else range(step % server, step % server + 1)
        if holds:
            collect = _serve if node.rank == server else _train_with_others
            loss, gradients = await collect(split, parameters, clients, step)
            if gradients:
                gradient, factor = _average(gradients, training.weights), learning_rate(step, len(clients))
                optimizer_state = align_scheduler(training, update, optimizer_state, step)
                parameters, optimizer_state = await node.compute(
                    update.at(step), parameters, gradient, optimizer_state, factor, donate=True
                )
            kept: dict[str, Tensor | Tree] = {"part": parameters, "optimizer": optimizer_state}
            if node.evaluates(step + 1):
                kept |= {"parameters": await _gather_full_model(node, parameters, of_clients, parts)}
            node.commit(step + 1, loss, {}, kept)
            continue
        loss = nan
        if node.rank in clients:
            _, (parameters,) = await node.recv(0, (initial,), PARAMETERS)
            loss, gradient = await split.train(parameters, step)
            await node.send(0, (gradient,), GRADIENT)
        node.commit(step + 1, loss, {}, {})
    if holds:
        parameters = await _gather_full_model(node, parameters, of_clients, parts)
        for sending in [node.send(client, (parameters,), FINAL) for client in range(1, server) if not node.rank]:
            with suppress(Departed):
                await sending
        return parameters
    return (await node.recv(0, (training.initial(),), FINAL))[1][0]


async def _serve(
    split: SplitBatch, parameters: Tensor, clients: Sequence[int], step: int
) -> tuple[float, dict[int, Tensor]]:
    """Serve each client's batch of a step; return the mean loss, and the server's gradients by client."""
    losses, gradients = list[float](), dict[int, Tensor]()
    for client in clients:
        with suppress(Departed):
            loss, gradients[client] = await split.serve(client, parameters, step)
            losses.append(loss)
    return sum(losses) / len(losses) if losses else nan, gradients


async def _train_with_others(
    split: SplitBatch, parameters: Tensor, clients: Sequence[int], step: int
) -> tuple[float, dict[int, Tensor]]:
    """As rank 0, send the clients' parameters to those that train in a step.

    Return rank 0's own loss, and the gradients of all that train.
    """
    node, loss, gradients = split.node, nan, dict[int, Tensor]()
    others = [client for client in clients if client]
    sending = [node.send(client, (parameters,), PARAMETERS) for client in others]
    if 0 in clients:
        loss, gradients[0] = await split.train(parameters, step)
    for sent, client in zip(sending, others, strict=True):
        with suppress(Departed):
            await sent
            gradients[client] = (await node.recv(client, (parameters,), GRADIENT))[1][0]
    return loss, gradients


def _average(gradients: dict[int, Tensor], weights: Sequence[float] | None) -> Tensor:
    """Return the mean of gradients by client, weighted by their numbers of samples."""
    if len(gradients) == 1:
        return next(iter(gradients.values()))
    shares = {client: 1.0 if weights is None else weights[client] for client in gradients}
    total = sum(shares.values())
    scaled = [gradients[client] * (share / total) for client, share in shares.items()]
    return torch.stack(scaled).sum(dim=0) if len(scaled) > 2 else scaled[0] + scaled[1]


async def _gather_full_model(
    node: Node, parameters: Tensor, of_clients: JoinedParts, parts: Sequence[ModelPart]
) -> Tensor:
    """Send the server's parameters to rank 0, which returns the whole model's (d,); the server returns its own."""
    if node.rank:
        await node.send(0, (parameters,), SERVER_PART)
        return parameters
    _, (received,) = await node.recv(node.size - 1, (parts[1].initial,), SERVER_PART)
    first, *last = of_clients.divide(parameters)
    return JoinedParts(parts).join([first, received, *last])
