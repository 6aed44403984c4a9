"""A sparse parameter server: workers pull only the rows of an embedding table that their batches touch.

Communication and time grow with the number of touched rows, not with the table; a row is created when it is first
touched. A row that no batch touches stays as it is: without weight decay and momentum. State that an optimizer keeps
for all rows, such as Adam's count of steps, counts the updates of the server. A hash of a row's id names its server,
and its first values are a function of the id. Evaluations cost messages, because rank 0 reads the rows of the test set.
The result holds the touched rows and their ids. `staleness` is that of `parameter_server`. The run continues without a
worker that fails; it ends if a server fails.

Sources: Li et al., "Scaling distributed machine learning with the parameter server", OSDI 2014, sections 2.3 and 3.2
(sparse push and pull); McMahan et al., "Ad click prediction: a view from the trenches", KDD 2013, section 3 (rows only
for features that occur); Rendle, "Factorization machines", ICDM 2010 (the rows' use).
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import replace
from math import nan
from typing import Annotated, Any, Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.messages import Ragged
from quorate.core.node import Node
from quorate.core.registry import ADDED
from quorate.core.trees import Tree, branch
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.programs.common.barrier import Barrier, is_barrier
from quorate.programs.parameter_server import Staleness, server_plan, server_ranks
from quorate.programs.parameter_servers.embedding_shard import (
    END,
    FINAL,
    MAX_ROWS,
    PULL,
    PUSH,
    READ,
    READ_ONLY,
    STEP,
    EmbeddingShard,
    server_request,
)
from quorate.programs.parameter_servers.embedding_table import EmbeddingTable, initial_optimizer_state, step_rows
from quorate.tasks.embeddings import Rows
from quorate.tasks.embeddings.row_hashing import split_by_server
from quorate.training.dense_table import DenseTable
from quorate.training.embedding_training import SparseBatch, SparseTraining
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer


def _plan(size: int, *, optimizer: Optimizer, exchange: Exchange | None = None, **settings: Any) -> Plan:
    """Return the parameter servers' `Plan`; require an elementwise optimizer, no codec, and the mean."""
    if optimizer.clip_norm is not None:
        raise RecipeError("`clip_norm` needs the whole gradient, but servers step row by row", "leave out `clip_norm`")
    plan = server_plan(size, optimizer=optimizer, backup=0, **settings)
    if not optimizer.elementwise:
        raise RecipeError(
            f"`{optimizer.name}` needs whole layers, but a batch touches only a few rows", 'name = "sgd" in [optimizer]'
        )
    if exchange is not None and not isinstance(exchange.codec, Identity):
        raise RecipeError("`sparse_server` sends uncompressed rows and supports no codec", "leave out [[codec]]")
    if exchange is not None and not is_mean(exchange.aggregator):
        raise RecipeError(
            "`sparse_server` sums gradients row by row", 'name = "mean" in [aggregator], without [[pre_aggregator]]'
        )
    return replace(
        plan,
        evaluates_at_barriers=True,
        workload="table",
        by_rows=True,
        syncs_buffers_each_step=False,
        messages=None,
        replaceable=False,
        exchange_use=ExchangeUse.NONE,
    )


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
async def sparse_server(
    node: Node,
    training: SparseTraining,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    servers: int = 1,
    colocated: bool = True,
    staleness: Staleness = 0,
    learning_rate: LearningRate = constant,
    barrier: Barrier = 100,
    storage: Annotated[Literal["sparse", "dense"], ADDED] = "sparse",
) -> Rows:
    """Train for a number of steps; a hash assigns each row, with the optimizer's state of it, to a server.

    Args:
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        servers: number of ranks that hold rows.
        colocated: the first ranks serve and train; otherwise the last ranks serve only.
        staleness: number of steps that a worker may be ahead of the slowest one when it pulls rows: 0, a whole number,
            or inf.
        learning_rate: factor of the optimizer's learning rate.
        barrier: steps between two barriers in a run with `staleness`, at which all workers wait for one another;
            checkpoints are possible only there. Equal to `steps`: no barrier before the end.
        storage: "sparse": a server holds the touched rows in a hash table, which grows with them. "dense": it allocates
            all its rows at the start, those whose ids leave its remainder modulo `servers`; memory is then fixed, and
            steps are faster.

    Returns:
        On rank 0, all rows that were touched, which must fit into its memory; on other ranks, none.
    """
    settings = {"servers": servers, "colocated": colocated, "staleness": staleness}
    trainers = _plan(node.size, optimizer=optimizer, exchange=exchange, **settings).trainers
    start, _, own = node.restore({}, {})
    hosts, no_ids = server_ranks(node.size, servers, colocated), torch.empty(0, dtype=torch.int64)
    no_rows = training.initial(no_ids)
    shard, service, is_dense = None, None, storage == "dense"

    def make_table() -> EmbeddingTable | DenseTable:
        """Build this server's dense or hashed shard of the embedding table, restoring any saved rows."""
        state, saved = initial_optimizer_state(optimizer, no_rows), branch(own, "table")
        if is_dense:
            ids = range(hosts.index(node.rank), training.layout.rows, servers)
            return DenseTable(training.initial, state, ids, saved)
        return EmbeddingTable(training.initial, state, saved)

    if node.rank in hosts:
        shard = EmbeddingShard(
            node,
            make_table(),
            lambda rows, gradient, state, step: node.compute(
                step_rows, optimizer, rows, gradient, state, learning_rate(step, trainers), donate=True
            ),
            weights=dict(enumerate(training.weights or [1 / trainers] * trainers)),
            start=start,
            steps=steps,
            staleness=staleness,
            barrier=barrier,
            commits=node.rank >= trainers,
        )
        if node.rank >= trainers:
            await shard.serve()
            return Rows(no_ids, no_rows)
        service = node.background(shard.serve())
    like = Ragged((no_rows, torch.zeros(1, dtype=torch.int64)))

    def prefetch_batch(step: int) -> Awaitable[SparseBatch] | None:
        """Start loading this worker's batch for a step; return None after the last step."""
        return node.compute(training.batch, node.rank, step, batch, servers, is_dense) if step < steps else None

    async def push_and_pull(gradients: Sequence[Tensor], ids: Sequence[Tensor], clock: int) -> tuple[Tensor, int]:
        """Push gradients to each server, and pull rows from it.

        Return the rows, and the clock that all workers have reached.
        """
        pulling = [node.recv(rank, like, PULL) for rank in hosts]
        pushing = [
            node.send(rank, server_request(gradient, wanted, clock, STEP), PUSH)
            for rank, gradient, wanted in zip(hosts, gradients, ids, strict=True)
        ]
        for push in pushing:
            await push
        pulled = [message for _, message in [await pull for pull in pulling]]
        rows = pulled[0][0] if len(pulled) == 1 else torch.cat([part for part, _ in pulled])
        return rows, min(int(reached) for _, reached in pulled)

    nothing_to_push, nothing_to_pull = [no_rows] * servers, [no_ids] * servers
    gradients, loss, rows = nothing_to_push, nan, no_rows
    loading = prefetch_batch(start)
    for step in range(start, steps + 1):
        saved = node.should_checkpoint(step)  # without staleness, this changes no bit at any step
        at_barrier = is_barrier(step, barrier, steps) if staleness else saved or step == steps
        if loading is not None:
            samples = await loading
            loading = prefetch_batch(step + 1)
        if step > start:
            rows, slowest = await push_and_pull(gradients, nothing_to_pull if at_barrier else samples.ids, step)
            state: dict[str, Tensor | Tree] = {}
            if shard is not None and saved:
                state["table"] = shard.state_at_barrier
            if node.rank == 0 and node.evaluates(step):
                state["parameters"] = await _read_rows(node, hosts, training.test_ids, no_rows, is_dense)
            node.commit(step, loss, {}, state, {"staleness": float(max(0, step - slowest))})
        if step < steps:
            if step == start or at_barrier:
                rows, _ = await push_and_pull(nothing_to_push, samples.ids, step)
            loss, gradient = await node.compute(training.gradient, rows, samples, samples=samples.size)
            gradients = gradient.split([len(ids) for ids in samples.ids])
    parts = await _stop_servers(node, hosts, no_rows) if node.rank == 0 else [Rows(no_ids, no_rows)]
    if service is not None:
        await service
    ids, rows = torch.cat([part.ids for part in parts]), torch.cat([part.rows for part in parts])
    if is_dense and servers == 1:  # they are in order
        return Rows(ids, rows)
    ids, order = ids.sort()
    return Rows(ids, rows[order])


async def _read_rows(node: Node, hosts: list[int], ids: Tensor, no_rows: Tensor, by_remainder: bool) -> Tensor:
    """Fetch the rows (k, width) for any number of ids (k,) from the servers, without creating missing rows."""
    by_server, places = split_by_server(ids, len(hosts), by_remainder)
    rows = []
    for rank, wanted in zip(hosts, by_server, strict=True):
        for part in wanted.split(MAX_ROWS):
            receiving = node.recv(rank, Ragged((no_rows,)), READ)
            await node.send(rank, server_request(no_rows, part, 0, READ_ONLY), PUSH)
            rows.append((await receiving)[1][0])
    return torch.cat([no_rows, *rows])[places]


async def _stop_servers(node: Node, hosts: list[int], no_rows: Tensor) -> list[Rows]:
    """Stop all servers, and receive all their touched rows, in several parts."""
    like = Ragged((torch.empty(0, dtype=torch.int64), no_rows, torch.zeros(1, dtype=torch.int64)))
    parts = []
    for rank in hosts:
        await node.send(rank, server_request(no_rows, like[0], 0, END), PUSH)
        following = 1
        while following:
            _, (ids, rows, number) = await node.recv(rank, like, FINAL)
            parts.append(Rows(ids, rows))
            following = int(number)
    return parts
