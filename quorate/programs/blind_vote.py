"""Blind vote: a server adds the workers' updates, but can read none of them, and need not be trusted with the sum.

The last rank is the server. The others are workers, in groups of 2s + 1. The members of a group hold the same data, the
shards of all members together, and compute the same update. They protect it with the same masks, so that their messages
are equal. A step has four parts:

1. Every worker sends the SHA-256 digest of its protected message, 32 bytes. The majority of each group wins.
2. The server requests one message of each group, compares it with the winning digest, and adds all. The masks cancel in
   the sum.
3. The workers receive the sum, and verify it: see `verify_sum`.
4. All ranks update their parameters.

With at most s Byzantine workers in each group, the parameters have the bits of a run without any. The server sees
digests, masked messages and the sum. The workers are the key holders, and must not collude with the server: to remove
the masks of a group, it needs a key from every other group. Then it could compute the group's update from the sum as
well; see `quorate.privacy.group_masks`. A key is lost only if all members of a group are.

`screen` withstands groups with a Byzantine majority, or with wrong data. After the vote, each group publishes a sketch
of its update, 64 random projections. Groups whose sketch is much longer than the others, or far from them, are left
out. The others vote again, with masks among themselves.

- It finds updates that are large, or far from the others. It does not find small or plausible ones, as robust
  aggregation does not either, and errs by some ten percent in norms.
- Up to s members of a group can't forge its sketch, since its majority counts. If a whole group forges its sketch, the
  sketches don't add up to that of the sum, and the run stops. Several such groups can move a difference from one to
  another: the norm of the sum of their updates still has the bound of as many groups.
- The projections follow from the votes. A group that tries a million updates before it votes finds one that appears up
  to 40 % shorter than it is.
- All ranks see 64 projections of each update, and 64 others whenever a step is repeated after a failure, which a
  malicious server can cause. Models with fewer than 1024 parameters are refused.

Sources: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant
gradients", ICML 2018 (the vote among replicas); Bonawitz et al., "Practical secure aggregation for privacy-preserving
machine learning", CCS 2017 (the masks). Their combination is ours, and has not been audited.
"""

from __future__ import annotations

from math import nan
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.messages import require
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.exchange import Exchange
from quorate.exchange.outlier_scores import verdict
from quorate.privacy.fixed_point import FixedPoint
from quorate.privacy.projections import SKETCH
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.programs.redundancy.blind_exchange import blind_sum, require_sketches, verify_sum
from quorate.programs.redundancy.coded_exchange import require_plain
from quorate.programs.redundancy.group_keys import Roles, agree_on_keys
from quorate.programs.redundancy.group_updates import Decoding, GroupUpdates, encode_update, shard_weights
from quorate.programs.redundancy.screened_vote import MIN_GROUPS, screened_vote
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

MAX_STEP = 1e-3
"""The largest allowed quantisation step of the fixed-point encoding."""


def assign_roles(size: int, s: int) -> Roles:
    """Assign the ranks to groups of 2s + 1 workers, with the last rank as the server.

    Raises:
        Incompatible: if the ranks are too few or don't divide into groups; the hint gives the nearest valid number.
    """
    members = 2 * s + 1
    groups = max(MIN_GROUPS, (size - 1 + s) // members)
    require(
        size == groups * members + 1,
        f"a blind vote with s = {s} takes a server and at least {MIN_GROUPS} groups of {members} workers, got {size}"
        " ranks",
        f"workers = {groups * members + 1}",
    )
    return Roles(tuple(range(first, first + members) for first in range(0, size - 1, members)), s)


def _plan(
    size: int,
    *,
    s: int = 1,
    largest: float = 8.0,
    screen: float | None = None,
    exchange: Exchange | None = None,
    **_: Any,
) -> Plan:
    """Assign the ranks' roles, validate the fixed-point range and screening, and return the `Plan`."""
    roles = assign_roles(size, s)
    encoding = FixedPoint(32, largest, len(roles.groups))
    if not 0 < largest / encoding.levels <= MAX_STEP:
        most = MAX_STEP * encoding.levels
        raise RecipeError(
            f"`largest` must be at most {most:.3g} for {len(roles.groups)} groups; got {largest:g}", "largest = 8"
        )
    if screen is not None and not screen > 1:
        raise RecipeError(f"`screen` is a multiple of the median norm, above 1; got {screen:g}", "screen = 3")
    if exchange is not None:
        require_plain(exchange, excludes=False, without="")
    screening = (
        f"by {SKETCH} projections of each update, which all ranks see: at most {screen or 0:g} times the median norm"
    )
    idle: dict[str, str] = {}
    if exchange is not None and exchange.adversary is None:
        idle["program.forges"] = "the recipe has no [attack]"
    return Plan(
        roles.workers,
        may_leave=frozenset(range(1, roles.workers)) if s else frozenset(),
        collective=False,
        uses_point_to_point=True,
        exact=True,
        needs_equal_machines=True,
        hides_updates=True,
        secret_state=("digests",),
        summary=(
            (
                "server",
                f"rank {roles.workers}; it sees digests, masked updates and their sum, which the workers verify",
            ),
            ("groups", f"{len(roles.groups)} of {2 * s + 1} workers, which compute the same; {s} may be Byzantine"),
            ("key holders", "the workers: a group's update is hidden unless one of every other group helps the server"),
            *([("screening", screening)] if screen is not None else []),
            ("data", "each group uses the shards of its members"),
            ("encoding", f"entries up to {largest:g}, in steps of {largest / encoding.levels:.2g}"),
        ),
        sends_gradients=True,
        recombines_gradients=True,
        replaceable=False,
        exchange_use=ExchangeUse.FORGE,
        idle_settings=idle,
    )


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
async def blind_vote(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    s: Annotated[int, Field(ge=0)] = 1,
    largest: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 8.0,
    screen: Annotated[float, Field(gt=1, allow_inf_nan=False)] | None = None,
    forges: Literal["update", "upload"] = "update",
    learning_rate: LearningRate = constant,
) -> Tensor:
    """Train for a number of steps.

    Args:
        steps: the number of steps, at least 1.
        batch: samples per shard and step; each worker computes the gradients of the 2s + 1 shards of its group. "full":
            all samples.
        s: the number of workers of each group that may be Byzantine or fail.
        largest: the largest magnitude of an entry of a group's update; a larger one stops the run.
        screen: leave out groups whose update exceeds this multiple of the median norm, or of the median distance from
            the others; None: no screening.
        forges: what Byzantine workers forge in a simulated attack. "update": the update, for which they also vote;
            "upload": the message that they send after an honest vote.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The parameters (d,), equal on all ranks to the bit.

    Raises:
        RecipeError: if the model is too small for `screen`.
        RunError: if a group has no majority, an update is out of range, or the server has sent a wrong sum.
    """
    roles, update, initial = assign_roles(node.size, s), optimizer.update(training.layout), training.initial()
    if screen is not None and len(initial) < 16 * SKETCH:
        raise RecipeError(
            f"`screen` shows {SKETCH} projections of each update, too many for a model of {len(initial)} parameters",
            "leave out `screen`",
        )
    encoding, like = FixedPoint(32, largest, len(roles.groups)), torch.zeros(len(initial), dtype=torch.int32)
    updates, keys = GroupUpdates(training, roles, batch, exchange.adversary), await agree_on_keys(node, roles)
    digests = torch.zeros(len(roles.groups), 32, dtype=torch.uint8)
    start, shared, _ = node.restore({"parameters": initial, "optimizer": {}, "digests": digests}, {})
    parameters, state = leaf(shared, "parameters"), branch(shared, "optimizer")
    for step in range(start, steps):
        at, loss, words, sent = StepContext(step, node.rank, roles.workers, training.rand), nan, None, None
        if keys is not None:
            loss, computed = await updates.compute(node, parameters, at)
            words = sent = await node.compute(encode_update, encoding, computed)
            if updates.is_byzantine(at):
                forged = await updates.forge_update(node, parameters, at, computed, largest)
                sent = None if forged is None else await node.compute(encode_update, encoding, forged)
                words = sent if forges == "update" else words
        groups, ballot, upload, sketches = await screened_vote(node, roles, keys, words, sent, step, screen)
        total, unsent = await blind_sum(node, roles, ballot, upload, like, step)
        await verify_sum(node, roles, groups, ballot, keys, words, total, len(like))
        if sketches is not None:
            await node.compute(require_sketches, sketches, total, ballot.seed)
        faulty = (ballot.faulty | unsent).nonzero().flatten().tolist()
        if node.rank == 0 and exchange.on_scores is not None:
            exchange.on_scores(verdict(at, (), faulty))
        mean = (await node.compute(Decoding(encoding, initial.dtype), total, donate=True)).to(initial.device)
        if len(groups) < len(roles.groups):
            mean = mean / sum(sum(shard_weights(training, roles.groups[group])) for group in groups)
        factor = learning_rate(step, roles.workers)
        parameters, state = await node.compute(update.at(step), parameters, mean, state, factor, donate=True)
        digests = torch.zeros_like(digests).index_copy_(0, torch.tensor(groups), ballot.digests)
        saved: Tree = {"parameters": parameters, "optimizer": state, "digests": digests}
        metrics = {"faulty": float(len(faulty)), "screened": float(len(roles.groups) - len(groups))}
        node.commit(step + 1, loss, saved, {}, metrics)
    return parameters
