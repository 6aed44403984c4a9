"""Local steps through a server that waits for nobody: the training of `quorate.distributed` with `federation=`.

The last rank is the server, and all others train. Both run the code of a real federation of loops, so a simulation
forecasts its time and its loss, with stragglers and crashes. The fastest worker sets the pace; slower ones send what
they have, and skip to its step. Both directions are encoded by the recipe's codec.

Sources: the rules are those of `streaming_sgd`, `local_sgd` and `diloco`. The weights of slow workers are from Wang,
Liu, Liang, Joshi and Poor, "Tackling the objective inconsistency problem in heterogeneous federated optimization",
NeurIPS 2020.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import nan
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError, RunError
from quorate.core.node import Node
from quorate.core.trees import Tree, branch, leaf, map_tree
from quorate.exchange.codec_candidates import build_candidate
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Plan, Traits, with_model_check, with_plan, with_traits
from quorate.programs.common.deltas import require_single_message
from quorate.programs.common.schedulers import align_scheduler
from quorate.programs.local_steps.change_buckets import require_suitable_codec
from quorate.programs.rounds.choice import Chooser
from quorate.programs.rounds.messages import BUFFERS, PARAMETERS, STATISTICS, Hello, compute_checksum, compute_crc
from quorate.programs.rounds.method import (
    Method,
    build_method,
    choose_streamed_codec,
    complete_settings,
    count_needed_updates,
)
from quorate.programs.rounds.over_node import NodeLink, NodeServer
from quorate.programs.rounds.record import ProblemKind, Record, Summary
from quorate.programs.rounds.server import Server
from quorate.programs.rounds.worker import PacedWorker
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.outer_optimizers.momentum import Momentum
from quorate.training.outer_optimizers.sgd import Sgd
from quorate.training.training import Training

_NESTEROV = Momentum()
_OF_RULES = ("period", "fragments", "overlap", "lookahead", "merge", "keep", "interval", "adaptive_rate")
_Count = Annotated[int, Field(ge=1)]


def _plan(size: int, *, steps: int = 1, rule: str = "auto", exchange: Exchange | None = None, **given: Any) -> Plan:
    """Validate the settings, and return a `Plan` in which all ranks but the last one train."""
    workers = size - 1
    if workers < 1:
        raise RecipeError("`server_rounds` needs a rank for the server, besides those that train", "workers = 3")
    settings = complete_settings(rule, {name: given.get(name) for name in _OF_RULES})
    if exchange is not None:
        require_single_message("`server_rounds`", exchange, "diloco")
        if "period" not in settings:
            require_suitable_codec(exchange)
        needed = count_needed_updates(exchange.aggregator)
        if workers < needed:
            raise RecipeError(f"the aggregator needs {needed} workers besides the server", f"workers = {needed + 1}")
    idle = {"training.objective": "`weighting` in [program] decides how much a worker counts"}
    if "merge" not in settings:
        idle["outer_optimizer"] = f'`rule` is "{rule}"'
    return Plan(
        workers,
        may_leave=frozenset(range(1, workers)),
        collective=False,
        uses_point_to_point=True,
        nondeterministic=True,
        barrier=steps,
        summary=(("server", f"rank {workers}, for {workers} workers that follow `{rule}`"),),
        sends_gradients=False,
        replaceable=False,
        exchange_use=ExchangeUse.ENCODE | ExchangeUse.COMBINE,
        idle_settings=idle,
        corrects_codec=True,
    )


def _check_model(training: Training, *, optimizer: Optimizer | None = None, **_: Any) -> None:
    """Refuse what a federation of loops refuses, too."""
    if optimizer is not None and optimizer._tolerance.undoes_merges:
        raise RecipeError(
            "the optimizer keeps its own copy of the weights, or lets them drift, which would undo the averages of"
            " `server_rounds`",
            'name = "auto" in [program], or another optimizer',
        )
    if training.layout.first_steps:
        raise RecipeError("the parameters of `server_rounds` are fixed", "leave out [unfreeze]")
    if training.layout.dtype.is_complex:
        raise RecipeError("`server_rounds` can't train complex parameters", 'name = "local_sgd" in [program]')


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
@with_model_check(_check_model)
async def server_rounds(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    rule: Literal["auto", "streaming_sgd", "local_sgd", "diloco"] = "auto",
    outer_optimizer: OuterOptimizer = _NESTEROV,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    period: _Count | None = None,
    fragments: _Count | None = None,
    overlap: Annotated[int, Field(ge=0)] | None = None,
    lookahead: Annotated[float, Field(ge=0)] | None = None,
    merge: Literal["blend", "keep_progress"] | None = None,
    keep: Annotated[float, Field(ge=0, le=1)] | None = None,
    weighting: Literal["samples", "equal"] = "samples",
    interval: _Count | None = None,
    adaptive_rate: bool | None = None,
) -> Tensor:
    """Train for a number of steps of the fastest worker; the optimizer's state stays local.

    The run continues without a worker that fails, except rank 0. Its only checkpoint is that of the last step, so an
    interrupted run begins again. Where "auto" raises the learning rate, AdamW's weight decay rises with it; a loop
    keeps that as it is.

    Args:
        steps: number of steps of the run, at least 1; slow workers make fewer.
        rule: the program of the workers' loops. Without a codec, "auto" uses `int2` or `sparse_sign`, or `int4` with a
            robust aggregator; the others then send uncompressed changes.
        outer_optimizer: the optimizer that applies the mean change of "diloco".
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.
        period: steps between two rounds of "local_sgd" and "diloco"; 50 if not given.
        fragments: number of parts that are sent in turn; 4 for "streaming_sgd" and 1 for "diloco" if not given.
        overlap: steps between an update and its merge; if not given, a result is merged when it arrives.
        lookahead: that of "streaming_sgd".
        merge: that of "diloco"; "keep_progress" if not given.
        keep: that of "diloco", with merge = "blend".
        weighting: "samples": each trained sample counts once; "equal": each worker counts the same.
        interval: that of "streaming_sgd".
        adaptive_rate: that of "streaming_sgd".

    Returns:
        The server's parameters (d,), bitwise equal on all ranks.
    """
    given = dict(
        zip(_OF_RULES, (period, fragments, overlap, lookahead, merge, keep, interval, adaptive_rate), strict=True)
    )
    _plan(node.size, steps=steps, rule=rule, exchange=exchange, **given)
    _check_model(training, optimizer=optimizer)
    settings = complete_settings(rule, given)
    start, shared, own = node.restore({"parameters": training.initial()}, {"optimizer": {}, "server": {}})
    model = _FlatModel(leaf(shared, "parameters"), training.layout.buffers)
    if start == steps:
        return model.flat
    chooses_codec = rule == "auto" and isinstance(exchange.codec, Identity)
    if chooses_codec:
        exchange = replace(exchange, codec=build_candidate(choose_streamed_codec(exchange.aggregator)))
    settings |= {"steps": steps, "workers": node.size - 1, "weighting": weighting, "has_default_codec": chooses_codec}
    method = build_method(
        rule,
        settings,
        layout=training.layout.parameters,
        templates=model.read_parts(),
        exchanges=(replace(exchange, layout=None), Exchange(exchange.codec, on_coding=exchange.on_coding)),
        build_aggregator=lambda _: exchange.aggregator,
        outer_optimizer={"diloco": outer_optimizer, "local_sgd": Sgd()}.get(rule),
        rand=training.rand,
        tolerance=optimizer._tolerance,
        is_adaptive=optimizer.adaptive,
        size=node.size,
    )
    if node.rank == method.server:
        return await _serve(node, method, model, start, branch(own, "server"))
    return await _train(node, training, method, model, optimizer, batch, learning_rate, start, branch(own, "optimizer"))


async def _train(
    node: Node,
    training: Training,
    method: Method,
    model: _FlatModel,
    optimizer: Optimizer,
    batch: int | Literal["full"],
    learning_rate: LearningRate,
    committed: int,
    optimizer_state: Tree,
) -> Tensor:
    """Run a worker's loop, and commit each step of the run, also those that it skips."""
    update = optimizer.update(training.layout)
    initial = model.read_parts()
    hello = Hello(process=node.rank, checksum=compute_checksum(initial[PARAMETERS]), crc=compute_crc(initial))
    link = NodeLink(node, method.server, hello)
    described: dict[str, float] = {"samples": 0}
    memory = optimizer._memory
    if method.pace is None:
        described["momentum"] = memory.momentum
    worker = PacedWorker(method, link, node.rank, model, initial, lambda: described)
    await worker.begin()
    drawn = committed  # a worker that skips steps does not skip their samples
    while not worker.is_over:
        pace = worker.averager.state.pace
        described["rate"] = learning_rate(worker.step, method.workers)
        factor = pace.boost * pace.stretch * described["rate"]
        samples = training.batch(node.rank, drawn, batch)
        described["samples"] = samples.size
        loss, gradient = await node.compute(training.gradient, model.flat.clone(), samples, samples=samples.size)
        optimizer_state = align_scheduler(training, update, optimizer_state, worker.step)
        stepped, optimizer_state = await node.compute(
            update.at(worker.step), model.flat.clone(), gradient, optimizer_state, factor, pace.boost, donate=True
        )
        model.flat.copy_(stepped)
        drawn += 1
        await worker.after_step()
        for step in range(committed + 1, worker.step + 1):
            is_read = node.evaluates(step) or step == method.steps
            shared = {"parameters": model.join(worker.averager.common)} if is_read else {}
            metrics = {"period": float(pace.cycle)}
            node.commit(step, loss, shared, {"optimizer": optimizer_state, "server": {}}, metrics)
            loss = nan
        committed = worker.step
    await link.close()
    return model.flat


async def _serve(node: Node, method: Method, model: _FlatModel, start: int, state: Tree) -> Tensor:
    """Run the server; a run that is continued for more steps begins with its stored state."""
    saved = None
    if start:
        pace = method.pace or Chooser(method).choose_first()
        saved = (Record(training=1, version=start, step=start, pace=pace), {**state, "model": model.read_parts()})
    server = Server(method, _Committer(node, model, start), node.now(), training=1, saved=saved)
    await NodeServer(node, server).run()
    return model.join(server.model.tensors)


class _FlatModel:
    """A worker's own copy (d,) of the parameters, whose last entries are running statistics."""

    def __init__(self, flat: Tensor, buffers: int) -> None:
        self.flat = flat.clone()
        self.parameters = self.flat[: len(flat) - buffers]
        self._statistics = self.flat[len(flat) - buffers :]
        self._dtype = torch.promote_types(flat.dtype, torch.float32)

    def read_parts(self) -> dict[str, Tensor]:
        return {PARAMETERS: self.parameters.to("cpu", self._dtype, copy=True), **self.read_extras()}

    def read_extras(self) -> dict[str, Tensor]:
        statistics = self._statistics.to("cpu", self._dtype, copy=True)
        return {STATISTICS: statistics, BUFFERS: torch.empty(0, dtype=torch.uint8, device="cpu")}

    def write_extras(self, extras: dict[str, Tensor]) -> None:
        if STATISTICS in extras:
            self._statistics.copy_(extras[STATISTICS])

    def join(self, parts: dict[str, Tensor]) -> Tensor:
        """Return the flat parts of a model as parameters (d,)."""
        return torch.cat([parts[PARAMETERS], parts[STATISTICS]]).to(self.flat)


class _Committer:
    """Observes the server, and commits the steps of its rank."""

    def __init__(self, node: Node, model: _FlatModel, committed: int) -> None:
        self._node = node
        self._model = model
        self._committed = committed

    def name(self, worker: int) -> str:
        return f"rank {worker}"

    def log(self, text: str) -> None:
        pass

    def note_waiting(self, text: str) -> None:
        pass

    def note_problem(self, worker: int, kind: ProblemKind, text: str) -> None:
        if kind == "fault":  # a simulated machine has none, so the training has diverged
            raise RunError(f"rank {worker} {text.partition(';')[0]}", "a lower learning rate")

    def note_values(self, values: Mapping[str, float]) -> None:
        """Do nothing, since programs log no values."""

    def note_recovery(self, worker: int) -> None:
        pass

    def note_model(self, record: Record, state: Tree, summary: Summary | None) -> None:
        for step in range(self._committed + 1, record.step + 1):
            shared: Tree = {}
            own: Tree = {}
            if record.is_over and step == record.step:
                shared = {"parameters": self._model.join(dict(branch(state, "model")))}  # type: ignore[arg-type]
                own = map_tree(Tensor.clone, {name: each for name, each in state.items() if name != "model"})
            self._node.commit(step, nan, shared, {"optimizer": {}, "server": own})
        self._committed = record.step
