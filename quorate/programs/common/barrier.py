"""A barrier for workers that are otherwise asynchronous: none continues before all have arrived."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import torch
from pydantic import Field

from quorate.core.node import Departed, Node

HOST = 0
"""The rank that coordinates barriers, and holds the center variable if there is one."""
ARRIVE, RELEASE = 11, 12  # tags

Barrier = Annotated[int, Field(ge=1)]
"""Steps between two barriers."""


def is_barrier(step: int, every: int, steps: int) -> bool:
    """Return whether all workers wait for one another after a step, from 1.

    It depends on the program alone, so that results don't depend on what is recorded.

    Args:
        every: steps between two barriers; there is one after the last step, too.
        steps: number of steps of the run.
    """
    return step % every == 0 or step == steps


def clock_tensor(clock: int) -> torch.Tensor:
    """Return a number of steps as a tensor (1,)."""
    return torch.tensor([clock], device="cpu")


async def serve_barriers(node: Node, workers: Iterable[int], start: int, steps: int) -> None:
    """Coordinate the barriers: release the workers from each one once all surviving workers have arrived.

    Runs in the background of rank 0, which trains as well.

    Args:
        start: steps done when the run starts or is resumed.
        steps: steps done at the last barrier.
    """
    alive, arrived, released, clock = set(workers), set[int](), start, start
    while alive and released < steps:
        try:
            src, (steps_done,) = await node.recv(None, (clock_tensor(0),), ARRIVE)
            arrived.add(src)
            clock = int(steps_done)
        except Departed as departure:
            alive.discard(departure.rank)
        if alive <= arrived:
            for release in [node.send(rank, (clock_tensor(clock),), RELEASE) for rank in sorted(alive)]:
                try:
                    await release
                except Departed as departure:
                    alive.discard(departure.rank)
            arrived, released = set(), clock


async def wait_for_all(node: Node, clock: int) -> None:
    """Wait until all workers have done `clock` steps, and no message is in transit."""
    await node.send(HOST, (clock_tensor(clock),), ARRIVE)
    await node.recv(HOST, (clock_tensor(clock),), RELEASE)
