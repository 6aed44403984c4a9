"""Lets each process's gradients count by the denominator of its loss, where a process group averages them."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from math import isclose, isnan, nan

import torch

from quorate.loops._losses.watch import LossWatch
from quorate.loops._parties.party import OwnData
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.script._watched import WatchedScript


def weigh_gradients(loop: OptimizerLoop, watch: LossWatch, optimizer: int) -> float | None:
    """Scale this process's gradients before their average; return the joined batch's density. All must call this."""
    loss = watch.take(optimizer)
    own = torch.tensor([nan if loss.density is None else loss.density], dtype=torch.float64, device="cpu")
    densities = loop._replicas._gather_numbers(own).flatten().tolist()
    shares = loop.training.weights or [1.0] * len(densities)
    known = [(share, each) for share, each in zip(shares, densities, strict=True) if share and not isnan(each)]
    mean = None
    if known:
        mean = sum(share * each for share, each in known) / sum(share for share, _ in known)
    factor = loss.correction
    if loss.density is not None and mean is not None:
        factor *= loss.density / mean if mean else 0.0
    if not isclose(factor, 1.0):
        loop.scale_gradients(factor)
    return mean


def watch_losses(
    script: WatchedScript, own: OwnData | None, loops: Sequence[OptimizerLoop], stack: ExitStack
) -> LossWatch | None:
    """Watch the losses of a process that is a party, until `stack` is closed; None if no weight depends on them."""
    traits = loops[0].traits
    if own is None or not own.counts_rows or not (traits.equal_replicas or traits.chooses_strategy):
        return None

    def is_active() -> bool:
        return traits.equal_replicas or all(each.training.shares_gradients for each in loops)

    watch = LossWatch(script.model, script.optimizers, own.rows, is_active, stack)
    if traits.equal_replicas:
        for number, loop in enumerate(loops):
            loop._before_average = partial(weigh_gradients, loop, watch, number)
    return watch
