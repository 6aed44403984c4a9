"""Chooses how to train: which workers take part, how often they synchronise, and how updates are encoded and summed.

At the start, the workers measure their speeds and links. They pick the strategy that is forecast to need the least time
for the same progress: `synchronous_sgd`, `streaming_sgd` or `local_sgd` with load balancing, on all workers or some, or
the fastest worker alone. Workers are left out only if the others can read their data. They measure again when steps
take more or less time than forecast, and change strategy together, at a synchronisation.

The choice is limited so that the result stays that of `synchronous_sgd`. The run begins with nearly lossless messages
in every step, or in every fourth if all workers draw from the same data. Regular checks measure how far the workers
drift apart and how much compression holds back. They allow a longer period and stronger compression one level at a
time, and revert when a metric gets too large. A user's own loop on a link that can't carry its gradients begins with
`streaming_sgd`, with rounds as rare as the link needs, and is first checked after about 32 steps.

The learning rate suits the samples of all workers together. Adaptive optimizers divide by the size of a gradient, which
is mostly noise, and a single worker's gradient is noisier. While local steps stay stable, their learning rate therefore
rises, by a factor of up to the square root of the number of workers (Malladi, Lyu, Panigrahi and Arora, "On the SDEs
and scaling rules for adaptive gradient algorithms", NeurIPS 2022). In a user's own loop, the factor is at most 1.42,
and `streaming_sgd` has `adaptive_rate` instead. With Adam and AdamW, it also gets a `lookahead` of one step.

A script that accumulates gets one machine's steps instead, with gradients that are exact or coded; see `on_time`. If
these would take longer than they save, each worker makes the whole steps alone.

An optimizer that keeps its own copy of the weights would undo their averages, so it takes no local steps.

`quorate advise` tries more programs, in simulations with real training runs; `auto` only estimates how many steps each
needs.
"""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import Annotated, Any, Literal, cast

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.registry import ADDED
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.exchange import Exchange
from quorate.programs import Plan, Traits, find_ending, with_ending, with_plan, with_traits
from quorate.programs.auto_choice.choice import STAND_IN, Chooser
from quorate.programs.auto_choice.for_recipe import RecipeChooser
from quorate.programs.auto_choice.gpu_rounds import find_gpu_rounds
from quorate.programs.auto_choice.handover import GroupTraining, HandoverNode, LoopLikeTraining, OwnDataTraining
from quorate.programs.auto_choice.loop_report import LoopReport
from quorate.programs.auto_choice.policy import Choice, Policy
from quorate.programs.auto_choice.simulated_script import SimulatedScript, run_script
from quorate.programs.auto_choice.timings import Timings
from quorate.programs.auto_choice.ways import CHOICE, DIFFERENT_DATA, Way
from quorate.programs.common.load_balancing import LOAD, initial_load_state
from quorate.programs.local_sgd import local_sgd
from quorate.programs.streaming_sgd import streaming_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from quorate.training.training import Training


async def _model(
    node: Node,
    training: Training,
    exchange: Exchange,
    step: int,
    shared: Tree,
    own: Tree,
    *,
    batch: int | Literal["full"],
) -> Tensor:
    """Return the parameters (d,) after a step: the average of the workers that train."""
    way, parameters = Way.from_state(branch(shared, CHOICE)), leaf(own, "parameters")
    members = way.members(node.size)
    if way.is_synchronous:
        return await node.all_reduce(parameters.clone(), float(node.rank == members[0]))
    if way.left_out:
        rates = Timings.from_state(branch(shared, CHOICE)).rates
        weight = rates[node.rank] / sum(rates[rank] for rank in members) if node.rank in members else 0.0
        mean = await node.all_reduce(widen(parameters, copy=True), weight)
        return mean.to(parameters)
    average = find_ending(partial(local_sgd, batch=batch))
    if way.streams:
        average = find_ending(partial(streaming_sgd, batch=batch, **asdict(way.rounds)))
    assert average is not None
    averaged: Tensor = await average(node, training, way.exchange(exchange, training.layout), step, shared, own)
    return averaged


def _plan(size: int, *, split_work: bool = False, max_gain: float | None = None, **_: Any) -> Plan:
    """Return a `Plan` that holds for every strategy and codec that the run may choose."""
    if max_gain is not None and not split_work:
        raise RecipeError("`max_gain` limits the clock of `split_work`, which this run lacks", "split_work = true")
    if max_gain is not None and not max_gain >= 1:
        raise RecipeError(f"`max_gain` is a number of steps, at least 1; got {max_gain}", "max_gain = 2")
    return Plan(size, workload="chosen", sends_gradients=True, recombines_gradients=True, has_clock=split_work)


@with_traits(
    Traits(
        resumable_in_loop=True,
        accepts_sharded_model=True,
        works_in_place=True,
        chooses_strategy=True,
        saves_messages=True,
        common_model="average",
        joins_processes=True,
    )
)
@with_plan(_plan)
@with_ending(_model)
async def auto(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    as_loop: Annotated[bool, ADDED] = False,
    offload: Annotated[bool, ADDED] = False,
    split_work: Annotated[bool, ADDED] = False,
    max_gain: Annotated[float | None, ADDED] = None,
) -> Tensor:
    """Train for a number of steps.

    Args:
        steps: number of steps, at least 1.
        batch: the mean number of samples per worker and step; "full": all samples. The total per step stays the same
            however the samples are split, even if one worker trains alone.
        learning_rate: factor of the optimizer's learning rate.
        as_loop: choose as in `quorate.distributed`, to forecast a script. A script's loop leaves no worker out, keeps
            its batches, computes no further gradient, and does not tell its length.
        offload: keep the average of local steps in host memory, not on the GPU; rounds then cost more, and are rarer.
        split_work: forecast a script with `quorate.split_work`. `steps`, `batch` and the learning rate are then one
            machine's, and the run ends when its clock has counted `steps`; the metric `clock` shows that count.
        max_gain: with `split_work`, the most steps of one machine that a step counts for, at least 1.

    Returns:
        The parameters (d,), bitwise equal on all workers.
    """
    if split_work:
        stand_in = SimulatedScript(training, optimizer, learning_rate, steps, max_gain)
        settings: dict[str, Any] = {"optimizer": stand_in, "steps": steps, "batch": batch, "offload": offload}
        return await run_script(partial(auto, exchange=exchange, **settings), node, training, stand_in)
    done, shared, own = node.restore({}, {"parameters": training.initial()})
    total = training.samples if batch == "full" else batch * node.size
    script = training.script
    policy: type[Policy] = RecipeChooser
    if script is not None:
        policy = STAND_IN.get() or Chooser
    elif as_loop or training.as_loop:
        policy = Chooser
        training = cast("Training", LoopLikeTraining(training))
    elif not training.any_data and batch != "full":
        training = cast("Training", OwnDataTraining(training, batch))
    handover = HandoverNode(node, training, optimizer, total, done, shared, own)
    gpu = await find_gpu_rounds(node, training, offload)
    chooser = policy(handover, training, exchange, total, steps, optimizer, gpu)
    choice = Choice.from_state(branch(shared, CHOICE), done, node.size, training.any_data)
    if done and choice.timings is None and Way.from_state(branch(shared, CHOICE)).left_out:  # the workers have changed
        await handover.average_all()
    del shared, own  # their tensors are replaced
    handover.begin(choice.way, choice.state())
    if chooser.undoes_merges and not choice.way.is_synchronous:  # a checkpoint's strategy
        await handover.end_local_steps()
        choice = Choice(Way(), choice.limits)
        handover.begin(choice.way, choice.state())
    if done and script is not None and script.data.can_share_gradients:  # a checkpoint goes on as it was
        was_sharing = choice.timings is None and choice.way.reason == DIFFERENT_DATA
        script.data.shares_gradients = was_sharing or (script.data.shares_gradients and choice.way.is_synchronous)
    report = None if script is None else LoopReport(node, script, training.initial(), done)
    if report is not None and handover.crew is not None:
        handover.crew.report = report.add_note
    try:
        while handover.done < steps:
            if handover.done >= choice.way.until or handover.is_check_due:
                choice = await chooser.check(choice)
                handover.begin(choice.way, choice.state())
            if report is not None:
                report.add_choice(choice, handover.done, chooser.find_boost(choice))
            if gpu is not None:
                gpu.start_timing(handover.done)
            until = min(choice.way.until, steps)
            await handover.run(partial(_train, chooser, choice, optimizer, batch, learning_rate, until, offload), until)
            if report is not None:
                report.end_steps()
    except GeneratorExit:  # which is how a loop ends its program
        if report is not None and choice.timings is not None:
            report.end_steps()
            report.add_speed(handover.done, choice.timings.alone)
        raise
    if choice.way.uses_all:
        return handover.parameters
    return await node.all_reduce(handover.parameters.clone(), float(node.rank == choice.way.members(node.size)[0]))


async def _train(
    chooser: Policy,
    choice: Choice,
    optimizer: Optimizer,
    batch: int | Literal["full"],
    learning_rate: LearningRate,
    until: int,
    offload: bool,
) -> None:
    """Train up to step `until` with the chosen strategy; only the workers that train call this."""
    node, way, size = chooser.node, choice.way, chooser.node.worker.size
    if way.alone >= 0:
        await node.train_alone(learning_rate, until)
        return
    training: Any = chooser.training
    members = way.members(size)
    if way.left_out:
        training, batch = GroupTraining(training, members, chooser.total), "full"
    if LOAD not in node.shared and choice.timings is not None and min(choice.timings.rates) > 0:
        node.shared[LOAD] = initial_load_state(
            [choice.timings.rates[rank] for rank in members], node.done, chooser.total
        )
        node.own.pop(LOAD, None)
    boost = chooser.find_boost(choice)
    script = chooser.training.script
    if script is not None:
        script.set_factors(boost)
        script.stream.is_on = way.streams
        script.data.bits = way.bits
        script.data.plan = {} if script.data.shares_gradients else way.describe_plan()
    if script is not None and script.data.decides_division:
        is_timing = choice.timings is not None and not choice.timings.alone
        script.data.division.parts = 0.0 if is_timing else way.parts or 1.0
        script.data.division.is_exact = way.is_on_time
        script.data.division.gains_nothing = way.keeps_gradients
    settings: dict[str, Any] = {"optimizer": optimizer, "steps": until, "batch": batch, "load_balancing": True}
    settings["learning_rate"] = lambda step, _: boost * learning_rate(step, size)
    exchange = way.exchange(chooser.exchange, training.layout)
    if way.is_synchronous:
        await synchronous_sgd(node, training, exchange, **settings)
    elif way.streams:
        node.skew = choice.limits.skew if way.adaptive_rate else 0.0
        node.hands_over = until < chooser.steps
        await streaming_sgd(node, training, exchange, offload=offload, **asdict(way.rounds), **settings)
    else:
        period = partial(every, tau=way.period)
        await local_sgd(node, training, exchange, period=period, overlap=way.overlap, offload=offload, **settings)
