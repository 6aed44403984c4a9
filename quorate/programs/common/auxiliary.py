"""Auxiliary workers, which lend only their links: they sum shares of the others' gradients, and hold no trained model.

Source: Diskin et al., "Distributed deep learning in open collaborations", NeurIPS 2021 (DeDLOC), section 3.2.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from math import nan

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.group_node import format_ranks
from quorate.core.missing_gradients import empty_sum
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.exchange.collectives import _can_be_given
from quorate.exchange.exchange import Exchange, Weights
from quorate.programs import Plan
from quorate.training.training import Training

_GREETING = 2  # a tag


def plan_auxiliary(plan: Plan, auxiliary: int, exchange: Exchange | None) -> Plan:
    """Return a plan whose last `auxiliary` ranks only sum.

    Raises:
        RecipeError: If no rank is left to train, or the exchange can't give them shares.
    """
    size = plan.trainers
    if not 0 < auxiliary < size:
        raise RecipeError(
            f"`auxiliary` is the number of workers that only sum, from 0 to {size - 1} of {size}; got {auxiliary}",
            f"auxiliary = {min(1, size - 1)}",
        )
    if exchange is not None and not _can_be_given(exchange.collective, "senders"):
        raise RecipeError(
            "`auxiliary` workers only sum, but this collective can't leave the summing to them",
            'name = "load_balanced" in [collective]',
        )
    if exchange is not None and exchange.runs_own_collective:
        raise RecipeError(
            f"{exchange.codec} needs each sum on every worker, but `auxiliary` workers don't get it",
            'name = "fp16" in [[codec]], or auxiliary = 0',
        )
    trainers = size - auxiliary
    ranks = format_ranks(range(trainers, size))
    return replace(
        plan,
        trainers=trainers,
        uses_point_to_point=True,
        updates_in_place=False,
        replaceable=False,
        summary=(*plan.summary, ("auxiliary ranks", f"{ranks}: no gradients, only shares of the sum")),
    )


async def connect(node: Node, exchange: Exchange, auxiliary: int) -> Exchange:
    """Return the exchange for a run with auxiliary ranks; all ranks call this."""
    # Real workers' pairwise connections are made for all ranks or none, by each rank's first message.
    greeting = (torch.zeros(1, device="cpu"),)
    if node.rank:
        await node.send(0, greeting, _GREETING)
    else:
        for rank in range(1, node.size):
            await node.recv(rank, greeting, _GREETING)
    return replace(exchange, collective=partial(exchange.collective, senders=node.size - auxiliary))  # type: ignore[call-arg]


def pad_weights(weights: Weights, trainers: int, auxiliary: int) -> Weights:
    """Return the weights of all ranks, given the trainers'."""
    return (*(weights or [1 / trainers] * trainers), *[0.0] * auxiliary)


async def sum_gradients(node: Node, training: Training, exchange: Exchange, steps: int) -> Tensor:
    """Take part in each step's exchange as an auxiliary rank, and return the initial parameters (d,)."""
    initial = training.initial()
    start, _, _ = node.restore({}, {})
    state = exchange.init(initial)
    for step in range(start, steps):
        context = StepContext(step, node.rank, node.size, training.rand)
        # This gradient is not sent. It gives the messages their shapes, and marks no parameter as used.
        _, state = await exchange(node, empty_sum(initial), state, context, weighted=True)
        node.commit(step + 1, nan, {}, {})
    return initial
