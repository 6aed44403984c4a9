"""Local SGD: each worker trains on its own, and all average their parameters at the end of each period.

With a lossy codec, workers average the change of their parameters since the last synchronisation, when all held bitwise
equal parameters. With `overlap`, the average is exchanged while workers continue training.

Sources: Stich, "Local SGD converges fast and communicates little", ICLR 2019, algorithm 1; Basu, Data, Karakus and
Diggavi, "Qsparse-local-SGD: distributed SGD with quantization, sparsification, and local computations", NeurIPS 2019,
algorithm 1, where the codec is in `error_feedback`.
"""

from __future__ import annotations

from typing import Annotated, Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.flat_views import get_template, materialize, move_state
from quorate.core.node import Node
from quorate.core.registry import ADDED
from quorate.core.trees import Tree, branch, leaf, map_tree
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.programs import Messages, Plan, Traits, with_ending, with_plan, with_traits
from quorate.programs.common.deltas import is_lossless
from quorate.programs.common.load_balancing import LoadBalancer, weights_at
from quorate.programs.common.sync_statistics import LocalStepTimer, measure_sync_statistics
from quorate.programs.common.transfer import Transfer, choose_state_device, make_buckets
from quorate.programs.local_steps.all_reduce import AllReduceAverager, Fragment
from quorate.programs.local_steps.merges import KeepProgress
from quorate.programs.local_steps.remainders import restore_rounding
from quorate.programs.local_steps.worker import LocalSteps, require_valid_overlap
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Period, Statistics, stateful
from quorate.training.training import Training


def _plan(size: int, *, period: Period, overlap: int = 0, exchange: Exchange | None = None, **_: object) -> Plan:
    """Validate `overlap` against the period, and return a `Plan` in which all ranks train."""
    require_valid_overlap(overlap)
    if overlap and stateful(period).needs:
        raise RecipeError(
            "`overlap` needs a fixed period, not an adaptive one", 'overlap = 0, or [period] name = "every"'
        )
    idle: dict[str, str] = {}
    if not overlap and exchange is not None and isinstance(exchange.codec, Identity):
        idle["program.offload"] = "there is neither a codec nor `overlap`"
    return Plan(size, sends_gradients=False, messages=Messages("parameters", local=True), idle_settings=idle)


async def _average(
    node: Node,
    training: Training,
    exchange: Exchange,
    step: int,
    shared: Tree,
    own: Tree,
    *,
    batch: int | Literal["full"],
) -> Tensor:
    """Return the average (d,) of the workers' parameters, after a step without a synchronisation."""
    device = leaf(own, "parameters").device
    average = None
    if "average" in shared:
        average = materialize(leaf(shared, "average"))
        device = average.device
    averager = _make_averager(node, training, exchange, own, average, device, overlaps=False)
    averager.weights = weights_at(training, shared, batch, node.size)
    await averager.average([0], step)
    return averager.local


def _make_averager(
    node: Node,
    training: Training,
    exchange: Exchange,
    own: Tree,
    average: Tensor | None,
    device: torch.device,
    overlaps: bool,
) -> AllReduceAverager:
    """Return the averager of the whole model, with the codec's state on `device`."""
    parameters = leaf(own, "parameters")
    transfer = Transfer(make_buckets(node, exchange, parameters), move_state(branch(own, "exchange"), device))
    whole = Fragment(slice(0, len(parameters)), transfer, training.rand)
    buffers = training.layout.buffers
    averager = AllReduceAverager(node, [whole], parameters, average, buffers, KeepProgress(), overlaps=overlaps)
    averager.rounding = restore_rounding(parameters, own, device)
    return averager


def _restore_round(averager: AllReduceAverager, shared: Tree, own: Tree, device: torch.device) -> dict[int, int]:
    """Restore an average that had arrived at a checkpoint; return the step at which it was sent, for fragment 0."""
    saved = branch(shared, "coming")
    if not saved:
        return {}
    averager.merge.sent[0] = leaf(own, "sent").to(device)
    averager.fragments[0].transfer.restore(leaf(saved, "change"))
    return {0: int(leaf(saved, "step"))}


def _gather_average_state(averager: AllReduceAverager, worker: LocalSteps, overlap: int) -> Tree:
    """Return the last average, and the next one if it has arrived; both are equal on all workers."""
    if averager.common is None:
        return {}
    if not overlap:
        return {"average": averager.common}
    transfer = averager.fragments[0].transfer
    coming = {}
    if transfer.has_arrived:
        coming = {"step": torch.tensor(worker.in_transit[0], device="cpu"), "change": transfer.join()}
    return {"average": averager.common, "coming": coming}


@with_traits(
    Traits(
        resumable_in_loop=True,
        accepts_sharded_model=True,
        works_in_place=True,
        steps_locally=True,
        common_model="average",
    )
)
@with_plan(_plan)
@with_ending(_average)
async def local_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    period: Period,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    load_balancing: Annotated[bool, ADDED] = False,
    overlap: Annotated[int, ADDED] = 0,
    offload: Annotated[bool, ADDED] = False,
) -> Tensor:
    """Train for a number of local steps; the optimizer's state stays local.

    Args:
        period: after which steps to average; an adaptive period measures what it needs at every synchronisation.
        steps: number of gradients that each worker computes, at least 1; the parameters are also averaged after the
            last step.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.
        load_balancing: faster workers get more samples of a step, as measured in the run; `batch` is their mean.
        overlap: number of local steps taken while an average is being exchanged, at most a period; a worker then adds
            its progress since. 0: wait for the average.
        offload: keep the last average and the codec's residuals in host memory, not on the GPU.

    Returns:
        The averaged parameters (d,), bitwise equal on all workers.
    """
    update = optimizer.update(training.layout)
    period = stateful(period)
    initial = training.initial()
    device = choose_state_device(initial, offload)
    is_timed = "control" in period.needs
    sends_changes = overlap > 0 or not is_lossless(exchange.codec, len(initial))

    shared: Tree = {"period": period.init()}
    own: Tree = {"parameters": initial, "optimizer": {}, "exchange": exchange.init(get_template(initial, device))}
    if sends_changes:
        shared = {**shared, "average": initial}
    if overlap:
        shared = {**shared, "coming": {}}
    if is_timed:
        own = {**own, "watch": LocalStepTimer().state()}
    start, shared, own = node.restore(shared, own)

    optimizer_state = branch(own, "optimizer")
    average = materialize(leaf(shared, "average"), device) if sends_changes else None
    averager = _make_averager(node, training, exchange, own, average, device, overlaps=overlap > 0)
    worker = LocalSteps(averager, overlap, _restore_round(averager, shared, own, device) if overlap else {})
    period_state: Tree = map_tree(Tensor.cpu, branch(shared, "period"))
    timer = LocalStepTimer.from_state(branch(own, "watch"))
    balancer = LoadBalancer(node, training, batch, load_balancing, shared, own)
    del shared, own, average  # their tensors may be replaced

    for step in range(start, steps):
        if period.over(period_state):
            break
        done = step + 1
        began = node.now()
        balancer.begin_step()
        factor = learning_rate(step, node.size)
        samples = balancer.batch(step)
        loss, gradient = await node.compute(training.gradient, averager.local, samples, samples=samples.size)
        averager.local, optimizer_state = await node.compute(
            update.at(step), averager.local, gradient, optimizer_state, factor, donate=True
        )
        del gradient  # it is as large as the model
        timer.add_step(node.now() - began)
        balancer.end_step()

        await worker.merge_due(done)
        if done == steps or period.due(period_state, done):
            await worker.merge_all(done)
            began = node.now()
            weights = balancer.weights
            averager.weights = weights
            local = averager.local.clone() if period.needs else None
            if overlap and balancer.due():  # while no collective is in progress
                await balancer.balance(done)
            await worker.begin_round(0, done)
            if done == steps:
                await worker.finish(done)
            await worker.merge_due(done)
            timer.seconds += node.now() - began
            if local is not None:
                known = Statistics(done, steps, optimizer.lr * factor)
                parameters = averager.local
                size = exchange.message_bytes(parameters)
                measured = await measure_sync_statistics(
                    node, training, period.needs, local, parameters, balancer.batch(done), timer, known, size, weights
                )
                period_state = period.next(period_state, measured)
            del local
            if not overlap and balancer.due():
                await balancer.balance(done)

        if overlap and (node.should_checkpoint(done) or node.evaluates(done)):
            await averager.wait()  # an evaluation averages parameters, too
        node.commit(
            done,
            loss,
            {
                "period": period_state,
                **_gather_average_state(averager, worker, overlap),
                **balancer.shared_state(),
            },
            {
                "parameters": averager.local,
                "optimizer": optimizer_state,
                "exchange": averager.fragments[0].transfer.state,
                **averager.rounding,
                **({"sent": averager.merge.sent[0]} if averager.merge.sent else {}),
                **({"watch": timer.state()} if is_timed else {}),
                **balancer.own_state(),
            },
            period.metrics(period_state) or None,
        )
    return averager.local
