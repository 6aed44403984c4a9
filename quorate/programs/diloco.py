"""DiLoCo: workers train locally; an outer optimizer uses the mean of their changes as its gradient.

With `overlap`, the communication of a synchronisation overlaps with further inner steps, and its result is applied that
many steps later. With `fragments`, the parameters are cut into as many parts of equal length, which are synchronised in
turn.

Sources: Douillard et al., "DiLoCo: distributed low-communication training of language models", arXiv 2311.08105, 2023,
algorithm 1; "Streaming DiLoCo with overlapping communication", arXiv 2501.18512, 2025, sections 2.2 and 2.3, where
fragments are made of layers.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.flat_views import get_template, materialize, move_state
from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.registry import ADDED
from quorate.core.trees import Tree, branch, leaf, map_tree
from quorate.exchange.exchange import Exchange
from quorate.programs import Messages, Plan, Traits, with_ending, with_plan, with_traits
from quorate.programs.common.load_balancing import LoadBalancer, weights_at
from quorate.programs.common.outer_step import is_elementwise
from quorate.programs.common.transfer import Transfer, choose_state_device, make_buckets
from quorate.programs.local_steps.all_reduce import AllReduceAverager, Fragment
from quorate.programs.local_steps.merges import Blend, make_merge
from quorate.programs.local_steps.remainders import restore_rounding
from quorate.programs.local_steps.worker import LocalSteps, divide, require_valid_overlap
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.outer_optimizers.momentum import Momentum
from quorate.training.outer_optimizers.sgd import Sgd
from quorate.training.sync_periods import Period, stateful
from quorate.training.training import Training

NESTEROV = Momentum()
AVERAGE = Sgd()


def _plan(
    size: int,
    *,
    period: Period,
    overlap: int = 0,
    keep: float = 0.5,
    fragments: int = 1,
    merge: str = "blend",
    finish_rounds: bool = False,
    **_: object,
) -> Plan:
    """Validate period, overlap, `keep` and `fragments`; return a `Plan` in which all ranks train."""
    if stateful(period).needs:
        raise RecipeError("`diloco` needs a fixed period, not an adaptive one", '[period]\nname = "every"\ntau = 50')
    require_valid_overlap(overlap)
    if not 0 <= keep <= 1:
        raise RecipeError(f"`keep` is a fraction in [0, 1]; got {keep}", "keep = 0.5")
    if fragments < 1:
        raise RecipeError(f"`fragments` is a number of parts, at least 1; got {fragments}", "fragments = 1")
    if finish_rounds and merge != "keep_progress":
        raise RecipeError('`finish_rounds` needs `merge` to be "keep_progress"', 'merge = "keep_progress"')
    idle: dict[str, str] = {}
    if not overlap:
        idle = dict.fromkeys(("program.keep", "program.merge", "program.finish_rounds"), "`overlap` is 0")
    elif merge != "blend":
        idle["program.keep"] = f'`merge` is "{merge}"'
    return Plan(trainers=size, sends_gradients=False, messages=Messages("update", local=True), idle_settings=idle)


async def _average(
    node: Node,
    training: Training,
    exchange: Exchange,
    step: int,
    shared: Tree,
    own: Tree,
    *,
    period: Period,
    overlap: int,
    fragments: int,
    batch: int | Literal["full"],
) -> Tensor:
    """Return the outer parameters (d,), with the local steps since the last synchronisation averaged.

    With overlap, they are the outer parameters alone, since outer gradients are in transit.
    """
    outer = leaf(shared, "parameters")
    if overlap:
        return _convert_like(outer, leaf(own, "local"))
    local = leaf(own, "local")
    parts = _restore_fragments(node, training, exchange, fragments, AVERAGE, outer.device, shared, own)
    averager = AllReduceAverager(node, parts, local, materialize(outer), training.layout.buffers, Blend(0), AVERAGE)
    averager.rounding = restore_rounding(local, own, outer.device)
    averager.weights = weights_at(training, shared, batch, node.size)
    last = (int(leaf(shared, "meetings")) - 1) % fragments if stateful(period).due({}, step) else None
    await averager.average([number for number in range(fragments) if number != last], step)
    assert averager.common is not None
    return _convert_like(averager.common, local)


def _convert_like(outer: Tensor, local: Tensor) -> Tensor:
    """Return the outer parameters (d,), which have at least 32 bits, with the model's device and dtype."""
    return outer.to(local.device, local.dtype)


def _lay_out_fragments(training: Training, exchange: Exchange, count: int) -> list[tuple[slice, Exchange]]:
    """Return each fragment's slice of the parameters (d,), and its exchange."""
    layout = training.layout
    return [(each, exchange.laid_out(layout.between(each.start, each.stop))) for each in divide(0, layout.numel, count)]


def _widen_floats(tensor: Tensor) -> Tensor:
    return widen(tensor) if tensor.is_floating_point() else tensor


def _restore_fragments(
    node: Node,
    training: Training,
    exchange: Exchange,
    count: int,
    optimizer: OuterOptimizer,
    device: torch.device,
    shared: Tree,
    own: Tree,
) -> list[Fragment]:
    """Return the fragments, with the committed states of codec and outer optimizer on `device`."""
    fragments = []
    for number, (place, own_exchange) in enumerate(_lay_out_fragments(training, exchange, count)):
        name = str(number)
        buckets = make_buckets(node, own_exchange, leaf(own, "local"), place, splits=is_elementwise(optimizer))
        transfer = Transfer(buckets, move_state(branch(branch(own, "exchange"), name), device))
        outer_state = move_state(branch(branch(shared, "outer"), name), device)
        outer_state = map_tree(_widen_floats, outer_state)  # a checkpoint of 0.6 has the model's dtype
        fragments.append(Fragment(place, transfer, training.rand.fold("fragment", name), outer_state))
    return fragments


@with_traits(
    Traits(
        resumable_in_loop=True,
        accepts_sharded_model=True,
        works_in_place=True,
        steps_locally=True,
        has_outer_state=True,
        common_model="parameters",
    )
)
@with_plan(_plan)
@with_ending(_average)
async def diloco(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    outer_optimizer: OuterOptimizer = NESTEROV,
    period: Period,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    overlap: int = 0,
    keep: float = 0.5,
    fragments: int = 1,
    load_balancing: Annotated[bool, ADDED] = False,
    offload: Annotated[bool, ADDED] = False,
    merge: Annotated[Literal["blend", "keep_progress"], ADDED] = "blend",
    finish_rounds: Annotated[bool, ADDED] = False,
) -> Tensor:
    """Train for a number of inner steps; the inner optimizer's state stays local.

    A synchronisation after step s averages, over the workers, the outer parameters less each worker's local ones: the
    outer gradient. After step s + overlap, the outer optimizer steps with it. Each worker's local parameters, which
    include its progress since s, then become `keep` times themselves plus (1 - keep) times the outer ones; without
    overlap, they become the outer ones. A worker waits for an outer gradient that has not arrived when it is due, when
    its fragment is synchronised again, or when a checkpoint is taken. The checkpoint holds gradients that have arrived
    and are not yet due, so that it changes no result.

    After the last step, all outstanding outer gradients are applied. Local steps of an incomplete period are then
    averaged without the outer optimizer.

    Args:
        outer_optimizer: the optimizer that applies the outer gradient.
        period: after which steps to synchronise; a fixed period. Each time, one fragment is synchronised.
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the inner optimizer's learning rate.
        overlap: inner steps between a synchronisation and its result; 0 waits for it.
        keep: the fraction of a worker's own parameters that is kept at a synchronisation, in [0, 1]; has no effect
            without overlap.
        fragments: number of parts that are synchronised in turn, at least 1.
        load_balancing: faster workers get more samples of a step, as measured in the run; `batch` is their mean.
        offload: keep the outer parameters, their optimizer's state and the residuals in host memory, not on the GPU.
        merge: what becomes of a worker's progress during the overlap. "blend": the fraction `keep` stays, as in the
            paper. "keep_progress": all of it is added to the outer parameters, which takes one more copy of the model.
        finish_rounds: apply the outer gradients in transit at the end of your own loop, as a recipe always does, and in
            `loop.synchronize()`; it needs "keep_progress". Otherwise, both take the mean of the workers' parameters.

    Returns:
        The outer parameters (d,), bitwise equal on all workers.
    """
    update = optimizer.update(training.layout)
    period = stateful(period)
    initial = training.initial()
    device = choose_state_device(initial, offload)
    like = get_template(initial, device)
    laid_out = enumerate(_lay_out_fragments(training, exchange, fragments))
    start, shared, own = node.restore(
        {"parameters": initial, "meetings": torch.tensor(0, device="cpu"), "outer": {}, "coming": {}},
        {
            "local": initial,
            "optimizer": {},
            "exchange": {str(number): each.init(like[place]) for number, (place, each) in laid_out},
        },
    )
    parts = _restore_fragments(node, training, exchange, fragments, outer_optimizer, device, shared, own)
    outer = materialize(leaf(shared, "parameters"), device)
    sent = {int(name): leaf(branch(own, "sent"), name).to(device) for name in branch(own, "sent")}
    rule = make_merge(merge, keep, sent)
    buffers = training.layout.buffers
    averager = AllReduceAverager(node, parts, leaf(own, "local"), outer, buffers, rule, outer_optimizer, overlap > 0)
    averager.rounding = restore_rounding(initial, own, device)
    worker = LocalSteps(averager, overlap, _restore_rounds(parts, branch(shared, "coming")))
    optimizer_state = branch(own, "optimizer")
    synchronisations = int(leaf(shared, "meetings"))
    balancer = LoadBalancer(node, training, batch, load_balancing, shared, own)
    del shared, own, outer, sent  # their tensors may be replaced

    async def commit(done: int) -> None:
        shared = await _gather_shared_state(averager, worker, node.should_checkpoint(done))
        shared |= {"meetings": torch.tensor(synchronisations, device="cpu"), **balancer.shared_state()}
        own = _gather_own_state(averager) | {"optimizer": optimizer_state, **balancer.own_state()}
        node.commit(done, loss, shared, own)

    async def finish_now(done: int) -> None:
        await worker.merge_all(done + 1)  # as a late merge, which keeps what the script has written after its step
        await worker.finish(done)
        await commit(done)

    loss = float("nan")
    for step in range(start, steps):
        done = step + 1
        if finish_rounds and overlap and training.script is not None:  # which may end after any step
            training.script.offer_average(partial(finish_now, step))
        factor = learning_rate(step, node.size)
        balancer.begin_step()
        samples = balancer.batch(step)
        loss, gradient = await node.compute(training.gradient, averager.local, samples, samples=samples.size)
        averager.local, optimizer_state = await node.compute(
            update.at(step), averager.local, gradient, optimizer_state, factor, donate=True
        )
        del gradient  # it is as large as the model
        balancer.end_step()

        averager.weights = balancer.weights
        if period.due({}, done):
            await worker.begin_round(synchronisations % fragments, done)
            synchronisations += 1
        if done == steps:
            await worker.finish(done)
        await worker.merge_due(done)

        if period.due({}, done) and balancer.due():
            await averager.wait()  # no other collective may be in progress
            await balancer.balance(done)
        await commit(done)
    assert averager.common is not None
    return _convert_like(averager.common, initial)


def _restore_rounds(fragments: list[Fragment], coming: Tree) -> dict[int, int]:
    """Restore the outer gradients that had arrived at a checkpoint; return the step at which each was sent."""
    in_transit = {}
    for name in coming:
        saved = branch(coming, name)
        in_transit[int(name)] = int(leaf(saved, "met"))
        fragments[int(name)].transfer.restore(leaf(saved, "average"))
    return in_transit


async def _gather_shared_state(
    averager: AllReduceAverager, worker: LocalSteps, is_saved: bool
) -> dict[str, Tensor | Tree]:
    """Return the state that is equal on all workers; for a checkpoint, wait for all outer gradients."""
    assert averager.common is not None
    coming = {}
    if is_saved:
        await averager.wait()
        for number, sent in worker.in_transit.items():
            coming[str(number)] = {
                "average": averager.fragments[number].transfer.join(),
                "met": torch.tensor(sent, device="cpu"),
            }
    outer = {str(number): each.outer_state for number, each in enumerate(averager.fragments)}
    return {"parameters": averager.common, "outer": outer, "coming": coming}


def _gather_own_state(averager: AllReduceAverager) -> dict[str, Tensor | Tree]:
    """Return this worker's state, without the inner optimizer's."""
    codec_states = {str(number): each.transfer.state for number, each in enumerate(averager.fragments)}
    state: dict[str, Tensor | Tree] = {"local": averager.local, "exchange": codec_states, **averager.rounding}
    if averager.merge.sent:
        state["sent"] = {str(number): each for number, each in averager.merge.sent.items()}
    return state


def merge(local: Tensor, outer: Tensor, place: slice, keep: float) -> Tensor:
    """Return local parameters (d,) in which a fragment is `keep` times itself plus (1 - keep) times the outer one."""
    local = local.clone()
    local[place] = torch.lerp(outer[place], local[place], keep) if keep else outer[place]
    return local
