"""Workers of unknown speeds accumulate gradients until they have reached a large batch together.

The seed fixes a step's samples and their division into micro-batches. Each worker begins with the micro-batch of its
rank, and then asks rank 0 for the next one that nobody has taken. So the speeds decide who computes a micro-batch, and
thereby the order of the sum, but not which samples a step has.

Source: Diskin et al., "Distributed deep learning in open collaborations", NeurIPS 2021 (DeDLOC), section 3.1. Its peers
draw their own samples, and may exceed the target.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from typing import Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.messages import Message
from quorate.core.missing_gradients import empty_sum
from quorate.core.node import Node
from quorate.exchange.exchange import Exchange
from quorate.programs import Plan
from quorate.programs.common.whole_batch import takes_mean
from quorate.training.training import Training

_NEXT = 1  # the tag of requests for a micro-batch, and of their answers


def plan_target_batch(
    plan: Plan, target: int, batch: int | Literal["full"], load_balancing: bool, exchange: Exchange | None
) -> Plan:
    """Return a plan whose trainers accumulate `target` samples together, in micro-batches of `batch`.

    Raises:
        RecipeError: If the sizes don't fit, or another setting needs a batch of each worker's own.
    """
    if batch == "full" or batch < 1:
        raise RecipeError(f"with `target_batch`, `batch` is the size of a micro-batch; got {batch!r}", "batch = 32")
    if target % batch or target < plan.trainers * batch:
        raise RecipeError(
            f"`target_batch` must be a multiple of `batch` ({batch}), with a micro-batch for each of the"
            f" {plan.trainers} workers that compute gradients; got {target}",
            f"target_batch = {batch * max(plan.trainers, round(target / batch))}",
        )
    if load_balancing:
        raise RecipeError("`target_batch` already gives faster workers more samples", "leave out `load_balancing`")
    if exchange is not None and not takes_mean(exchange):
        raise RecipeError(
            "with `target_batch`, gradients have different numbers of samples, so only their mean is right",
            "leave out [aggregator] and [[pre_aggregator]], or `target_batch`",
        )
    if exchange is not None and exchange.adversary is not None:
        raise RecipeError(
            "with `target_batch`, a worker has no samples of its own that an [attack] could use",
            'leave out one of them, or name = "volunteers" in [program]',
        )
    return replace(
        plan,
        uses_point_to_point=True,
        nondeterministic=True,
        ignores_shards=True,
        syncs_buffers_each_step=False,
        replaceable=False,
        messages=None,
        step_samples=target,
        summary=(
            *plan.summary,
            ("batch", f"{target} samples of all data in each step; a worker that is free takes the next {batch}"),
            ("result", "the workers' speeds change only its rounding"),
        ),
    )


async def accumulate(
    node: Node, training: Training, parameters: Tensor, step: int, target: int, batch: int
) -> tuple[float, Tensor]:
    """Compute micro-batches until none of a step's is left; all workers that compute gradients call this.

    Returns:
        This worker's loss and gradient (d,), weighted by its samples so that the plain mean over the workers is that of
        all samples.
    """
    batches = training.replicated_batches.batches(step, target // batch, batch)
    normalizers = training.gradient.normalize(parameters, batches)
    mean_samples = sum(each.size for each in batches) / node.size
    free = count(node.size)
    if node.rank == 0:
        serving = node.background(_hand_out(node, free, len(batches)))
    loss = 0.0
    total = empty_sum(parameters)
    number = node.rank
    while number < len(batches):
        samples = batches[number]._replace(normalizers=normalizers)
        value, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        loss += value * samples.size / mean_samples
        total.add_(gradient, alpha=samples.size / mean_samples)
        del gradient  # it is as large as the model
        number = next(free) if node.rank == 0 else await _ask_for_next(node)
    if node.rank == 0:
        await serving
    return loss, total


async def _hand_out(node: Node, free: Iterator[int], batches: int) -> None:
    """Answer each request with the next free number, until all other workers have got one beyond the last batch."""
    working = node.size - 1
    while working:
        rank, _ = await node.recv(None, _pack_number(0), _NEXT)
        number = next(free)
        if number >= batches:
            working -= 1
        await node.send(rank, _pack_number(number), _NEXT)


async def _ask_for_next(node: Node) -> int:
    answer = node.recv(0, _pack_number(0), _NEXT)
    await node.send(0, _pack_number(0), _NEXT)
    _, (number,) = await answer
    return int(number)


def _pack_number(number: int) -> Message:
    return (torch.tensor([number], device="cpu"),)
