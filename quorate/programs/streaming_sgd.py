"""Streaming local SGD: a fragment of the model is always in transit, while the workers go on training.

Before each step, the workers send their changes of the next fragment. When these have arrived, each worker replaces
its own change by their mean, and keeps the progress that it has made since. No work is lost. What a codec leaves
out stays in the next change, so `int2` is enough.

With averages every few steps, outer momentum makes the training worse. The opposite helps: with `lookahead`, local
steps are longer, and the average takes only the usual length. Gradients are thus computed ahead of the model, as with
Nesterov's momentum. That damps the oscillation which Adam's momentum causes in transformers.

The mean of many workers' changes has little noise, and so allows a higher learning rate. `adaptive_rate` raises it as
far as their changes differ, and lowers it again when they agree or explode, as they do when a model oscillates.

A worker keeps one copy of the model, the last average. Its parameters less that copy are its unsent progress, so an
exchange in transit can be dropped or sent again. This is no mode of `diloco`, whose default merge discards progress, or
of `local_sgd`, whose stored state has three copies.

Sources: fragments and few bits from Douillard et al., "Streaming DiLoCo with overlapping communication", arXiv
2501.18512, 2025; the merge from Shen, Xu, Liu, Chen and Cheng, "Faster distributed deep net training: computation and
communication decoupled stochastic gradient descent", IJCAI 2019, algorithm 1; the rate after
Johnson, Agrawal, Gu and Guestrin, "AdaScale SGD", ICML 2020.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Literal

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.flat_views import materialize
from quorate.core.node import Node
from quorate.core.registry import ADDED
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.codecs.common.properties import get_independent_block
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Plan, Traits, with_ending, with_plan, with_traits
from quorate.programs.common.load_balancing import LoadBalancer, weights_at
from quorate.programs.common.transfer import choose_state_device
from quorate.programs.local_steps.change_buckets import require_suitable_codec
from quorate.programs.local_steps.stream_averager import StreamAverager
from quorate.programs.local_steps.worker import LocalSteps
from quorate.programs.scaling.lateness import Effort
from quorate.programs.scaling.rounds import Rounds
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

_BALANCING = 16  # steps after which the workers compare their speeds at most this often, as they must wait for that


def _plan(
    size: int,
    *,
    fragments: int = 4,
    overlap: int = 1,
    lookahead: float = 0.0,
    interval: int = 1,
    scatter: bool = False,
    exchange: Exchange | None = None,
    **_: object,
) -> Plan:
    """Validate the settings and the exchange, and return a `Plan` in which all ranks train."""
    Rounds(fragments, interval, overlap, lookahead).require_valid()
    if exchange is not None:
        if not is_mean(exchange.aggregator):
            raise RecipeError("`streaming_sgd` takes the mean of the changes", "use `local_sgd` for another aggregator")
        require_suitable_codec(exchange)
        if scatter and get_independent_block(exchange.codec) is None:
            raise RecipeError(
                f"`scatter` cuts messages into shards, which those of {exchange.codec} don't allow",
                'use the codec "sparse_sign", "int2" or "int4"',
            )
    return Plan(size, sends_gradients=False, exchange_use=ExchangeUse.ENCODE, corrects_codec=True)


async def _average(
    node: Node,
    training: Training,
    exchange: Exchange,
    step: int,
    shared: Tree,
    own: Tree,
    *,
    fragments: int,
    overlap: int,
    lookahead: float,
    batch: int | Literal["full"],
    interval: int,
    scatter: bool,
    adaptive_rate: bool,
) -> Tensor:
    """Return the average (d,) of the workers' parameters; it includes the changes that are in transit."""
    rounds = Rounds(fragments, interval, overlap, lookahead, scatter, adaptive_rate)
    averager = StreamAverager(node, training, exchange, rounds, own, leaf(shared, "average"))
    averager.weights = weights_at(training, shared, batch, node.size)
    await averager.finish(step, ())
    return averager.local


@with_traits(
    Traits(
        resumable_in_loop=True,
        accepts_sharded_model=True,
        works_in_place=True,
        steps_locally=True,
        saves_messages=True,
        common_model="average",
        joins_processes=True,
    )
)
@with_plan(_plan)
@with_ending(_average)
async def streaming_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    fragments: int = 4,
    overlap: int = 1,
    lookahead: float = 0.0,
    load_balancing: bool = False,
    offload: bool = False,
    interval: Annotated[int, ADDED] = 1,
    scatter: Annotated[bool, ADDED] = False,
    adaptive_rate: Annotated[bool, ADDED] = False,
) -> Tensor:
    """Train for a number of local steps; the optimizer's state stays local.

    After the last step, all fragments are exchanged once more, with the same codec; `int4` takes the place of `int2`.

    Args:
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.
        fragments: number of parts that are sent in turn, one in each round. Take the fewest that the link carries.
        overlap: steps between the sending of a fragment and its merge, from 1 to `fragments` times `interval`; a
            worker waits for a fragment that takes longer.
        lookahead: steps by which gradients are computed ahead of the model: 1 suits Adam, and 0 an optimizer without
            momentum. The learning rate is multiplied by 1 + lookahead / (fragments interval / 2 + overlap), and
            the mean change is divided by that.
        load_balancing: faster workers get more samples of a step, as measured in the run; `batch` is their mean.
        offload: keep the average in host memory, not on the GPU.
        interval: steps between two rounds.
        scatter: each worker averages one shard of a fragment, and sends it to the others, encoded again. A worker then
            sends less than twice its message, where it otherwise sends it to all others. That pays from three
            workers on. A round costs about 300 more bytes for each other worker. Real workers open TCP connections
            of their own for it, at the addresses that gloo uses; a script always does.
        adaptive_rate: multiply the learning rate by up to workers^0.7, or workers^0.5 for Muon, as measured in each
            round; an instability lowers that factor, down to a quarter. Decoupled weight decay keeps its strength.
            With `quorate.split_work`, the factor is the clock's gain, which approaches the number of workers in a long
            run, and `lookahead` counts the steps of one machine, at least one.

    Returns:
        The averaged parameters (d,), bitwise equal on all workers.
    """
    update = optimizer.update(training.layout)
    script = training.script
    initial = training.initial()
    start, shared, own = node.restore({"average": initial, "coming": {}}, {"parameters": initial, "optimizer": {}})
    average = materialize(leaf(shared, "average"), choose_state_device(initial, offload))
    rounds = Rounds(fragments, interval, overlap, lookahead, scatter, adaptive_rate)
    crew = getattr(node, "crew", None)  # that of a program which chooses these rounds
    averager_type: type[StreamAverager] = StreamAverager if crew is None else crew.get_averager_type()
    averager = averager_type(node, training, exchange, rounds, own, average)
    efforts = (Effort(),) * node.size if crew is None or crew.roster is None else crew.roster.list_efforts()
    skew = getattr(node, "skew", 0.0)

    def set_conditions(step: int) -> None:
        has_clock = adaptive_rate and script is not None and script.has_clock
        conditions = averager.conditions._replace(
            efforts=efforts if has_clock else (),
            steps=step,
            has_fixed_length=adaptive_rate and optimizer._tolerance.has_fixed_length,
            warms_up=has_clock and optimizer._tolerance.warms_up,
            skew=skew,
            max_gain=None if script is None else script.max_gain,
        )
        if script is not None:
            division = script.data.division
            pieces = division.pieces if crew is None else division.agreed
            conditions = conditions._replace(processes=() if pieces.joined > 1 else script.nodes.processes)
        averager.set_conditions(conditions)

    set_conditions(start)
    if script is not None:
        spacing = 1 if crew is None or crew.roster is None else crew.roster.spacing
        script.stream.cycle = rounds.cycle * spacing
        script.stream.average_cost = script.stream.cycle * averager.count_final_cycles()
    worker = LocalSteps(averager, overlap, averager.send_again(shared, own))
    optimizer_state = branch(own, "optimizer")
    balancer = LoadBalancer(node, training, batch, load_balancing, shared, own)
    loss = float("nan")
    del shared, own, average  # their tensors may be replaced

    def commit(done: int) -> None:
        shared = {**averager.shared_state(), **balancer.shared_state()}
        node.commit(done, loss, shared, {**averager.own_state(), "optimizer": optimizer_state, **balancer.own_state()})

    async def average_now(done: int) -> None:
        averager.weights = balancer.weights
        await worker.finish(done)
        commit(done)

    for step in range(start, steps):
        done = step + 1
        averager.weights = balancer.weights
        if step % interval == 0 and (step or interval == 1):  # a slow link is spared the empty first round
            await worker.begin_round(step // interval % fragments, step)
        if script is not None:  # which may end after any step, and has its own learning rates
            script.offer_average(partial(average_now, step), is_mean=True)
            boost = averager.decision.boost if adaptive_rate else script.boost  # `auto` may have set a fixed one
            script.set_factors(boost, averager.decision.stretch, adapts_rate=adaptive_rate)
            script.laggards.is_behind = averager.is_behind if script.laggards.followers else bool

        balancer.begin_step()
        boost = averager.decision.boost
        factor = boost * averager.decision.stretch * learning_rate(step, node.size)
        samples = balancer.batch(step)
        loss, gradient = await node.compute(training.gradient, averager.local, samples, samples=samples.size)
        if script is not None:
            averager.rate = None if script.is_uneven else float(script.largest_lr)
        elif adaptive_rate:
            averager.rate = learning_rate(step, node.size)
        averager.local, optimizer_state = await node.compute(
            update.at(step), averager.local, gradient, optimizer_state, factor, boost, donate=True
        )
        del gradient  # it is as large as the model
        if script is None or not script.laggards.sits_out:
            balancer.end_step()

        if script is not None:  # whose clock may have begun in this step
            set_conditions(done)
        await worker.merge_due(done)
        if crew is not None and script is not None and script.has_clock:
            crew.watch(averager, done, balancer.latest, interval)
        is_last = done == steps or averager.is_check_due
        if is_last:
            await worker.merge_all(done)
            if getattr(node, "hands_over", False):  # the next program continues
                await averager.hand_over(done)
            else:
                averager.weights = balancer.weights
                await worker.finish(done)
        if (done < _BALANCING or done % _BALANCING == 0) and balancer.due():
            await balancer.balance(done)
        commit(done)
        if is_last:
            break
    return averager.local
