"""A sparse parameter server: it holds the rows of an embedding table that a hash assigns to it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from math import nan

import torch
from torch import Tensor

from quorate.core.messages import Ragged
from quorate.core.node import Departed, Node
from quorate.core.trees import Tree
from quorate.programs.parameter_servers.embedding_table import EmbeddingTable
from quorate.programs.parameter_servers.worker_clocks import WorkerClocks
from quorate.tasks.embeddings.row_hashing import find_distinct
from quorate.training.dense_table import DenseTable

PUSH, PULL, READ, FINAL = 1, 2, 3, 4  # tags
STEP, READ_ONLY, END = 0, 1, 2  # kinds of requests
MAX_ROWS = 1 << 16
"""The maximum number of rows in a message that does not belong to a batch."""

Gradients = tuple[Tensor, Tensor]
"""Ids (k,), ascending, and the gradients (k, width) of their rows."""


def server_request(gradients: Tensor, ids: Tensor, clock: int, kind: int) -> Ragged:
    """Build a worker's request to a server: gradients to push, row ids to pull, its clock, and the request's kind.

    Args:
        gradients: (k, width), gradients of the rows that the worker pulled last, in their order; empty in its first
            request.
        ids: (j,), ids of the rows to pull now, ascending.
        clock: number of updates that the worker has pushed, this one included.
        kind: `STEP`, `READ_ONLY`, or `END` for the end of the run.
    """
    return Ragged((gradients, ids, torch.tensor([clock, kind])))


class EmbeddingShard:
    """A parameter server for one shard of an embedding table's rows.

    Bulk-synchronous: the gradients of one clock are summed in the order of ranks and make one step on all rows that any
    worker touched. With staleness, each worker's gradients make a step of their own, scaled by its weight.

    At the start, and after a barrier, workers pull rows without a push. They receive these once all workers have sent
    their pulls, so that a resumed run continues like an uninterrupted one.

    Args:
        table: the rows.
        update: (rows, gradient, state, step) -> the new rows and state; donates its arguments.
        weights: the workers' weights, by rank; they sum to 1.
        start: the clock of all workers at the start; see `WorkerClocks`.
        steps: the workers' clock at the end of the run.
        staleness: how far a worker's clock may be ahead of the slowest one's when it receives rows.
        commits: commit a step for each clock that all workers have reached, because this rank does not train.
    """

    def __init__(
        self,
        node: Node,
        table: EmbeddingTable | DenseTable,
        update: Callable[[Tensor, Tensor, Tree, int], Awaitable[tuple[Tensor, Tree]]],
        *,
        weights: Mapping[int, float],
        start: int,
        steps: int,
        staleness: float,
        barrier: int,
        commits: bool = False,
    ) -> None:
        self._node, self._table, self._update = node, table, update
        self._weights, self._staleness, self._commits = dict(weights), staleness, commits
        self._workers = WorkerClocks(node, weights, start, steps, staleness, barrier)
        self._pulled_ids: dict[int, Tensor] = {}
        self._first_pulls: dict[int, int] = {}
        self._ended = False
        self.state_at_barrier: Tree = {}
        """All rows, with the optimizer's state, at the last barrier with a checkpoint."""

    async def serve(self) -> None:
        """Process pushes and pulls until rank 0 ends the run and has received all rows."""
        no_ids = torch.empty(0, dtype=torch.int64)
        like = server_request(self._table.read(no_ids), no_ids, 0, STEP)
        while not self._ended:
            try:
                src, (gradients, ids, numbers) = await self._node.recv(None, like, PUSH)
                await self._workers.wait_for_replies(src)
                clock, kind = numbers.tolist()
                if kind == STEP and src in self._workers.clocks:
                    await self._push(src, gradients, ids, clock)
                elif kind == READ_ONLY:
                    self._workers.reply(src, Ragged((self._table.read(ids),)), READ)
                elif kind == END:
                    await self._send_table(src)
            except Departed as departure:
                self._workers.remove(departure.rank)
            await self._advance()
        await self._workers.wait_for_replies()
        del self._table  # before the result is assembled and saved

    async def _push(self, src: int, gradients: Tensor, ids: Tensor, clock: int) -> None:
        """Process a worker's gradients, of the rows that it pulled last, and its next pull."""
        workers = self._workers
        update = self._pulled_ids.get(src, ids[:0]), gradients
        self._pulled_ids[src] = ids
        if clock == workers.clocks[src]:
            self._first_pulls[src] = clock
            return
        workers.add_pull(src, clock)
        if self._staleness == 0:
            workers.pushed[src] = update
            return
        workers.clocks[src] = clock
        share = self._weights[src] / sum(self._weights[rank] for rank in workers.clocks)
        await self._step([update], [share], clock - 1)

    async def _advance(self) -> None:
        """Step if a round is complete, and reply to the workers that the bound on staleness allows to continue."""
        workers = self._workers
        if workers.pushed and len(workers.pushed) == len(workers.clocks):
            ranks = sorted(workers.pushed)
            total = sum(self._weights[rank] for rank in ranks)
            updates, workers.pushed = [workers.pushed[rank] for rank in ranks], {}
            await self._step(updates, [self._weights[rank] / total for rank in ranks], workers.reached)
            workers.clocks = dict.fromkeys(workers.clocks, workers.reached + 1)
        for clock in workers.advance():
            saved = self._node.should_checkpoint(clock)
            if saved:
                self.state_at_barrier = {}  # so that two copies are never held
                self.state_at_barrier = self._table.snapshot()
            if self._commits:
                self._node.commit(clock, nan, {}, {"table": self.state_at_barrier} if saved else {})
        if self._first_pulls and self._first_pulls.keys() >= workers.clocks.keys():
            for rank in workers.clocks:
                workers.add_pull(rank, self._first_pulls[rank])
            self._first_pulls = {}
        for rank in workers.take_ready():
            places = self._table.touch(self._pulled_ids[rank])
            rows, _ = self._table.at(places)
            workers.reply(rank, Ragged((rows, torch.tensor([workers.reached]))), PULL)

    async def _step(self, updates: list[Gradients], weights: list[float], step: int) -> None:
        """Apply one optimizer step to the touched rows, with the weighted sum of the workers' sparse gradients."""
        ids, total = sum_gradients(updates, weights)
        places = self._table.touch(ids)
        rows, state = self._table.at(places)
        self._table.write(places, *await self._update(rows, total, state, step))

    async def _send_table(self, dst: int) -> None:
        """Send all rows, in several messages, each with the number of messages that follow."""
        self._ended = True
        parts = self._table.ids.split(MAX_ROWS)
        for number, ids in enumerate(parts):
            following = torch.tensor([len(parts) - 1 - number])
            await self._node.send(dst, Ragged((ids, self._table.read(ids), following)), FINAL)


def sum_gradients(updates: list[Gradients], weights: list[float]) -> Gradients:
    """Return the weighted sum of gradients, over the union of their rows; they are added in their order."""
    if len(updates) == 1:
        ((ids, gradients),) = updates
        return ids, gradients * weights[0]
    ids, places = find_distinct(torch.cat([each for each, _ in updates]))
    total = updates[0][1].new_zeros(len(ids), updates[0][1].shape[1])
    lengths = [len(each) for each, _ in updates]
    for (_, gradients), weight, at in zip(updates, weights, places.split(lengths), strict=True):
        total[at] += gradients * weight
    return ids, total
