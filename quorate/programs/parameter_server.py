"""Parameter servers: workers push gradients to the servers that hold the parameters, and pull the new parameters.

`staleness` bounds how far the workers' clocks may be apart: 0 is bulk-synchronous, s stale-synchronous, inf
asynchronous. The run continues without a worker that fails; it ends if a server fails, unless `replicas` is set; see
`quorate.programs.parameter_servers.replicas`.

Sources: Li et al., "Scaling distributed machine learning with the parameter server", OSDI 2014, algorithm 1 and section
3; Ho et al., "More effective distributed ML via a stale synchronous parallel parameter server", NeurIPS 2013, section
3; Dean et al., "Large scale distributed deep networks", NeurIPS 2012, section 4.1 (asynchronous, "Downpour SGD"); Chen
et al., "Revisiting distributed synchronous SGD", 2016, section 3 (backup workers).
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable
from math import inf, nan
from typing import TYPE_CHECKING, Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.messages import Message, Visibility
from quorate.core.node import Departed, Node
from quorate.core.prng import StepContext
from quorate.core.registry import ADDED
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.aggregators import aggregator_name, required_visibility
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Messages, Plan, with_plan
from quorate.programs.common.barrier import Barrier
from quorate.programs.common.deltas import require_single_message
from quorate.programs.common.schedulers import align_scheduler
from quorate.programs.common.whole_batch import WholeBatch
from quorate.programs.parameter_servers.shard import FINAL, PULL, PUSH, ParameterShard, with_clock
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.programs.parameter_servers.replicas import RangeClient

Staleness = Annotated[float, Field(ge=0)]


def server_ranks(size: int, servers: int, colocated: bool) -> list[int]:
    """Return the ranks of the servers: the first ones, which train as well, or the last ones."""
    return list(range(servers)) if colocated else list(range(size - servers, size))


def shard_ranges(d: int, servers: int) -> list[tuple[int, int]]:
    """Return each server's range of the flat parameters, all of equal length up to one entry."""
    bounds = [d * number // servers for number in range(servers + 1)]
    return list(itertools.pairwise(bounds))


def _pair_servers(ranks: list[int]) -> tuple[tuple[int, int], ...]:
    """Return the primary and the replica of each range: a server's replica is the next server in a ring."""
    return tuple(zip(ranks, [*ranks[1:], ranks[0]], strict=True))


def _require_replicable(size: int, servers: int, colocated: bool, replicas: int) -> None:
    """Refuse settings with which a run would not survive the loss of each of its servers."""
    if replicas != 1:
        raise RecipeError(f"a range of the parameters has 0 or 1 replicas, got replicas = {replicas}", "replicas = 1")
    if colocated:
        raise RecipeError(
            "replicas = 1 needs servers that don't train: with colocated = true, a lost server takes a worker's samples"
            " with it, and the first server is rank 0, which records the run",
            f"colocated = false, and workers = {size + max(servers, 2)} to keep {size} workers that train",
        )
    if servers < 2:
        raise RecipeError(f"a replica needs another server, got servers = {servers}", "servers = 2")


def server_plan(
    size: int,
    *,
    optimizer: Optimizer,
    servers: int,
    colocated: bool,
    staleness: float,
    backup: int,
    barrier: int = 100,
    exchange: Exchange | None = None,
    replicas: int = 0,
    **_: Any,
) -> Plan:
    """Validate the parameter server's settings, and return the `Plan` of which ranks serve and which train.

    Raises:
        RecipeError: if the settings don't fit together.
    """
    trainers = size if colocated else size - servers
    if servers < 1:
        raise RecipeError(f"parameters need at least one server, got servers = {servers}", "servers = 1")
    if trainers < 1 or servers > size:
        raise RecipeError(
            f"{servers} servers of {size} ranks leave no rank to train",
            f"servers = {max(1, size // 4)}, or colocated = true for servers that train as well",
        )
    if staleness != inf and staleness != int(staleness):
        raise RecipeError(f"`staleness` counts steps: 0, a whole number, or inf; got {staleness}", "staleness = 3")
    if backup and (staleness or not 0 < backup < trainers):
        raise RecipeError(
            f"backup = {backup} drops the last gradients of a round, which needs staleness = 0 and more than"
            f" {backup} trainers; got staleness = {staleness:g} and {trainers} trainers",
            "backup = 1" if not staleness and trainers > 1 else "backup = 0",
        )
    if servers > 1 and optimizer.clip_norm is not None:
        raise RecipeError(
            "`clip_norm` needs the whole gradient, but several servers hold ranges of the parameters",
            "servers = 1, or leave out `clip_norm`",
        )
    if servers > 1 and not optimizer.elementwise:
        raise RecipeError(
            f"`{optimizer.name}` needs whole layers, but several servers hold ranges of the parameters", "servers = 1"
        )
    if exchange is not None:
        require_single_message("a parameter server", exchange, "synchronous_sgd")
    if staleness and exchange is not None and required_visibility(exchange.aggregator) != Visibility.AGGREGATE_ONLY:
        raise RecipeError(
            f"`{aggregator_name(exchange.aggregator)}` compares the updates of a round, but with staleness ="
            f" {staleness:g} each update is applied when it arrives",
            "staleness = 0, or the aggregator `mean`",
        )
    mode = {0.0: "bulk-synchronous", inf: "asynchronous"}.get(staleness, f"at most {staleness:g} steps apart")
    where = "on ranks that also train" if colocated else "on dedicated ranks"
    hosts = server_ranks(size, servers, colocated)
    may_leave = frozenset(range(1, trainers)) - set(hosts)
    replica_groups: tuple[tuple[int, int], ...] = ()
    if replicas:
        _require_replicable(size, servers, colocated, replicas)
        where += "; each range has a replica, so any one server may fail"
        may_leave |= set(hosts)
        replica_groups = _pair_servers(hosts)
    idle: dict[str, str] = {}
    if not staleness and not backup:
        idle["program.barrier"] = "without staleness, the workers wait for each other in every step"
    return Plan(
        trainers,
        may_leave=may_leave,
        collective=False,
        uses_point_to_point=True,
        nondeterministic=bool(staleness or backup),
        barrier=barrier if staleness or backup else 1,
        summary=(("servers", f"{servers}, {where}"), ("staleness", f"{staleness:g}: workers are {mode}")),
        sends_gradients=True,
        joins_batches=not staleness,
        syncs_buffers_each_step=True,
        dropped_batches=backup,
        messages=Messages("gradient", "parameter server"),
        exchange_use=ExchangeUse.ENCODE | ExchangeUse.COMBINE,
        idle_settings=idle,
        replica_groups=replica_groups,
    )


@with_plan(server_plan)
async def parameter_server(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    servers: int = 1,
    colocated: bool = True,
    staleness: Staleness = 0,
    backup: int = 0,
    learning_rate: LearningRate = constant,
    barrier: Barrier = 100,
    replicas: Annotated[int, ADDED] = 0,
) -> Tensor:
    """Train for a number of steps; only the servers hold the optimizer's state.

    Gradients are encoded by the exchange's codec, a server's range at a time; parameters are sent uncompressed. A
    gradient that arrives after its round is lost, together with all that its message contained.

    Args:
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        servers: number of ranks that hold the parameters, an equal range each.
        colocated: the first ranks serve and train; otherwise the last ranks serve only.
        staleness: number of steps that a worker may be ahead of the slowest one when it pulls parameters: 0, a whole
            number, or inf.
        backup: number of gradients per round, the last to arrive, that are not waited for; only with staleness 0. A
            worker whose gradient is late continues with the current step.
        learning_rate: factor of the optimizer's learning rate.
        barrier: steps between two barriers in a run with `staleness` or `backup`, at which all workers wait for one
            another; checkpoints are possible only there. Equal to `steps`: no barrier before the end.
        replicas: 1: the next server keeps a copy of each server's range and of its optimizer state, and takes over if
            that server is lost. It needs at least two servers, and `colocated = false`.

    Returns:
        The parameters (d,), bitwise equal on all ranks.
    """
    plan = server_plan(
        node.size,
        optimizer=optimizer,
        servers=servers,
        colocated=colocated,
        staleness=staleness,
        backup=backup,
        exchange=exchange,
        replicas=replicas,
    )
    trainers = plan.trainers
    initial, trains = training.initial(), node.rank < trainers
    ranges = dict(zip(server_ranks(node.size, servers, colocated), shard_ranges(len(initial), servers), strict=True))
    exchanges = {rank: exchange.laid_out(training.layout.between(a, b)) for rank, (a, b) in ranges.items()}
    codec_states: dict[str, Tensor | Tree] = {
        str(rank): exchanges[rank].init(initial[a:b]) for rank, (a, b) in ranges.items() if trains
    }
    start, shared, own = node.restore({"parameters": initial}, {"exchange": codec_states, "optimizer": {}})
    parameters, codec_states = leaf(shared, "parameters"), dict(branch(own, "exchange"))

    def commit_as_server(clock: int, optimizer_state: Tree) -> None:
        """Commit a step with only the optimizer state, on a server rank that does not train."""
        node.commit(clock, nan, {}, {"optimizer": optimizer_state})

    # With backup workers, each server may go on without another one's gradient. If they all waited for parameters then,
    # instead of serving, none would get any.
    in_background = colocated and (staleness > 0 or (backup > 0 and servers > 1))

    def describe_shard(server: int) -> dict[str, Any]:
        """Return the arguments of `ParameterShard` for a server's range, except for its state and callback."""
        a, b = ranges[server]
        update = optimizer.update(training.layout if servers == 1 else training.layout.between(a, b))

        def take_step(parameters: Tensor, gradient: Tensor, state: Tree, step: int) -> Awaitable[tuple[Tensor, Tree]]:
            state = align_scheduler(training, update, state, step)
            factor = learning_rate(step, trainers)
            return node.compute(update.at(step), parameters, gradient, state, factor, donate=True)

        clip = None
        first_buffers = 0
        if training.script is None and not training.task.rules.before_0_6:
            clip = update._clip_flat
            if training.task.buffers.name == "first":
                first_buffers = update.layout.buffers
        return {
            "node": node,
            "exchange": exchanges[server],
            "update": take_step,
            "parameters": parameters[a:b].clone(),
            "rand": training.rand,
            "weights": dict(enumerate(training.weights or [1 / trainers] * trainers)),
            "start": start,
            "steps": steps,
            "staleness": staleness,
            "barrier": barrier,
            "backup": backup,
            "in_background": in_background,
            "clip": clip,
            "first_buffers": first_buffers,
        }

    shard = None
    clients: dict[int, RangeClient] = {}
    if replicas:
        from quorate.programs.parameter_servers.replicas import Copies, RangeClient, ReplicatedServer

        copies = [Copies(*group) for group in plan.replica_groups]
        if trains:
            clients = {each.primary: RangeClient(node, each) for each in copies}
        else:
            await ReplicatedServer(node, copies, start, own).serve(steps, describe_shard)
    elif node.rank in ranges:
        on_clock = None if trains else commit_as_server
        shard = ParameterShard(**describe_shard(node.rank), optimizer_state=branch(own, "optimizer"), on_clock=on_clock)
        if not trains:
            await shard.serve(steps)
    if not trains:
        return (await node.recv(0, (parameters,), FINAL))[1][0]

    def encode(server: int, gradient: Tensor, step: int) -> Message:
        """Encode a server's range of a gradient."""
        a, b = ranges[server]
        context = StepContext(step, node.rank, node.size, training.rand)
        state = branch(codec_states, str(server))
        message, codec_states[str(server)] = exchanges[server].encode(gradient[a:b], state, context)
        return message

    async def push_and_pull(gradient: Tensor, step: int) -> list[Message]:
        """Push a step's gradient, and return each server's reply: its parameters, and the slowest worker's clock."""
        clock = torch.tensor([step + 1], device="cpu")
        replies = {rank: (parameters[a:b], clock) for rank, (a, b) in ranges.items()}
        if replicas:
            requests = [
                node.spawn(client.push_and_pull(encode(rank, gradient, step), step + 1, replies[rank]))
                for rank, client in clients.items()
            ]
            return [await request for request in requests]
        pulling = [node.recv(rank, replies[rank], PULL) for rank in ranges]
        pushing = [node.send(rank, with_clock(encode(rank, gradient, step), step + 1), PUSH) for rank in ranges]
        if shard is not None and not in_background:
            await shard.serve(step + 1)
        for push in pushing:
            await push
        return [message for _, message in [await pull for pull in pulling]]

    service = node.background(shard.serve(steps)) if shard is not None and in_background else None
    step, whole = start, WholeBatch(node, training, exchange, batch, gathers=False, active=not staleness)
    while step < steps:
        samples = await whole.join(parameters, training.batch(node.rank, step, batch), training.weights)
        loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        loss = whole.scale_loss(loss, samples)
        pulled = await push_and_pull(gradient, step)
        parameters = pulled[0][0] if len(pulled) == 1 else torch.cat([part for part, _ in pulled])
        slowest = min(int(clock) for _, clock in pulled)
        state: dict[str, Tensor | Tree] = {"exchange": codec_states, "optimizer": {}}
        if shard is not None:
            state["optimizer"] = shard.state_at_barrier if in_background else shard.optimizer_state
        metrics = {"staleness": float(max(0, step + 1 - slowest))}
        node.commit(step + 1, loss, {"parameters": parameters}, state, metrics)
        for skipped in range(step + 2, slowest + 1 if backup else 0):
            node.commit(skipped, nan, {"parameters": parameters}, state)
        step = max(step + 1, slowest if backup else 0)
    if service is not None:
        await service
    for client in clients.values():
        await client.finish()
    if node.rank == 0 and not colocated:
        for sending in [node.send(rank, (parameters,), FINAL) for rank in ranges]:
            try:
                await sending
            except Departed:
                if not replicas:
                    raise
    return parameters
