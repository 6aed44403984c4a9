"""Chooses how to train: who takes part, how often workers synchronise, and how updates are encoded and summed.

At the start, all workers measure their speeds and the times of exchanges. They take the way that needs the least time
for the same progress, by forecast: `synchronous_sgd` or `local_sgd` with load balancing, or the fastest worker alone,
for whom the others wait. They measure again when steps take longer or shorter than forecast, and now and then while one
trains alone, and change their way at a synchronisation, all at once.

The learning rate suits the samples of all workers together. Adaptive optimizers divide by the size of a gradient, most
of which is noise, and that of a worker's share has more: before an average of parameters, they take longer steps, by
the square root of the number of workers (Malladi, Lyu, Panigrahi and Arora, "On the SDEs and scaling rules for adaptive
gradient algorithms", NeurIPS 2022).

`quorate advise` tries more programs, in simulations with real trainings: here, it is a guess how many steps each needs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from math import ceil, inf, nan
from statistics import median
from typing import Any, Literal

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, flatten, leaf, leaves, nest
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.codecs import State
from quorate.exchange.exchange import Exchange
from quorate.programs import Plan, ending, ending_of, planned
from quorate.programs._load_balancing import LOAD, divided, load_state
from quorate.programs._ways import Way, best, exchanges
from quorate.programs.local_sgd import local_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.lr_schedules import LearningRate, Product
from quorate.training.lr_schedules.constant import constant
from quorate.training.lr_schedules.warmup import warmup
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from quorate.training.training import Training

CHOICE = "choice"
"""The name of the committed state that says which way is taken."""
_FEWEST, _SECONDS = 32, 10.0  # steps, and about so much time, after which steps are compared with the forecast
_SHARE = 0.02  # of the time, about, for measurements while one worker trains alone
_LONGEST = 100.0  # seconds for which the others wait for it, about
_DIFFERS = 1.25  # times the forecast, or its inverse, at which workers measure again
_SLOW = 2.0  # seconds of an exchange, from which on it is not tried
_ENTRIES = 1 << 12  # of the first all-reduce that measures the links
_QUICK, _ATTEMPTS = 0.05, 3  # seconds below which something is timed again; and how often at most
_TIMED = 3  # steps of a user's own loop that are timed at first, fewer than load balancing takes
_TICK = 1 << 19  # tag of the messages by which rank 0 knows how far a worker that trains alone is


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
    """Return the parameters (d,) after a step: those of the worker that trains alone, or the average."""
    way, parameters = Way.of(branch(shared, CHOICE)), leaf(own, "parameters")
    if way.alone >= 0 or way.period == 1:
        return await node.all_reduce(parameters.clone(), float(node.rank == max(way.alone, 0)))
    average = ending_of(partial(local_sgd, batch=batch))
    assert average is not None
    averaged: Tensor = await average(node, training, way.exchange(exchange, training.layout), step, shared, own)
    return averaged


@planned(lambda size, **_: Plan(size, workload="chosen"))
@ending(_model)
async def auto(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
) -> Tensor:
    """Train for a number of steps.

    Args:
        steps: number of steps, at least 1.
        batch: samples of a step for each worker, in the mean; "full": all samples. However they are divided, all
            workers together have as many in each step, also if one trains alone.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The parameters (d,), bitwise equal on all workers.
    """
    done, shared, own = node.restore({}, {"parameters": training.initial()})
    part = _Part(node, done, shared, own)
    way = Way.of(branch(shared, CHOICE)) if done else Way()
    if way.alone >= node.size:  # the run goes on with fewer workers, each of which has the whole state
        way = Way()
    total = training.samples if batch == "full" else batch * node.size
    of_share = learning_rate
    if not training.in_loop and optimizer.adaptive:
        of_share = Product((learning_rate, partial(warmup, steps=0, scale="sqrt")))
    settings: dict[str, Any] = {"optimizer": optimizer, "batch": batch, "load_balancing": True}
    while part.done < steps:
        if part.done >= way.until:
            way = await _next_way(part, training, exchange, optimizer, way, total, steps)
        part.begin(way)
        until, used = min(way.until, steps), way.exchange(exchange, training.layout)
        if way.alone >= 0:
            await _train_alone(part, training, optimizer, learning_rate, way.alone, total, until)
        elif way.period == 1:
            await synchronous_sgd(part, training, used, steps=until, learning_rate=learning_rate, **settings)
        else:
            period = partial(every, tau=way.period)
            await local_sgd(
                part,
                training,
                used,
                steps=until,
                period=period,
                overlap=way.overlap,
                learning_rate=of_share,
                **settings,
            )
    if way.alone >= 0:
        return await node.all_reduce(part.parameters.clone(), float(node.rank == way.alone))
    return part.parameters


class _Part:
    """A worker's node, on which one program goes on with what another one has left.

    Args:
        done: number of steps done.
        shared: state that is equal on all workers.
        own: this worker's state.
    """

    def __init__(self, node: Node, done: int, shared: Tree, own: Tree) -> None:
        self.node: Node = node
        self.done, self.shared, self.own = done, dict(shared), dict(own)
        times = branch(own, CHOICE)
        timed: list[float] = leaf(times, "timed").tolist() if times else [0.0, 0.0]
        self._steps, self._before = timed
        self._began, self._way = node.now(), Way()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.node, name)

    @property
    def parameters(self) -> Tensor:
        """This worker's parameters (d,)."""
        return leaf(self.own, "parameters")

    def begin(self, way: Way) -> None:
        """Begin to train in a way."""
        self._way = way

    def step_seconds(self) -> float:
        """Return the mean time of a step since `reset`."""
        return (self._before + self.node.now() - self._began) / max(1.0, self._steps)

    def reset(self) -> None:
        """Begin to time steps anew."""
        self._steps, self._before, self._began = 0.0, 0.0, self.node.now()

    def restore(self, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return the state that is there, and the given one where there is none."""
        held = {**self.shared, **self.own}
        found = []
        for given, before in ((shared, self.shared), (own, self.own)):
            found.append({name: held.get(name, value) for name, value in given.items()})
            found[-1] |= {name: before[name] for name in (LOAD, "sent") if name in before}  # in no initial state
        return self.done, found[0], found[1]

    def commit(
        self, step: int, loss: float, shared: Tree, own: Tree, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Commit a step; parameters and the optimizer's state are each worker's own, whatever the way."""
        moved = {name: shared[name] for name in ("parameters", "optimizer") if name in shared}
        self.done, self._steps = step, self._steps + 1
        timed = torch.tensor([self._steps, self._before + self.node.now() - self._began], dtype=torch.float64)
        self.shared = {name: each for name, each in shared.items() if name not in moved}
        self.shared[CHOICE] = self._way.state()
        self.own = {**own, **moved, CHOICE: {"timed": timed}}
        gain = {"speedup": self._way.gain} if self._way.gain else {}
        self.node.commit(step, loss, self.shared, self.own, {**(metrics or {}), **gain} or None)


async def _next_way(
    part: _Part, training: Training, exchange: Exchange, optimizer: Optimizer, before: Way, total: int, steps: int
) -> Way:
    """Return how to go on after a synchronisation, the same on all workers; prepare the state for it."""
    node, done = part.node, part.done
    if done and before.alone < 0:
        taken = max(await _gathered(node, training, part.step_seconds()))
        if before.seconds / _DIFFERS <= taken <= _DIFFERS * before.seconds:
            part.reset()
            return _lasting(before, done, steps, 0.0)
    if training.in_loop and not done:
        return Way(until=_TIMED)  # whose steps tell how long the loop computes
    began = node.now()
    if training.in_loop:
        rates, alone, gradient = await _speeds_of_loop(part, training, total)
    else:
        rates, alone, gradient = await _measured_speeds(part, training, total)
    computing = total / sum(rates) if min(rates) > 0 else 0.0
    fastest = rates.index(max(rates))
    if exchange.aggregator is not mean or exchange.adversary is not None:
        alone = 0.0  # nobody may decide alone where workers are not trusted
    choose = partial(
        best,
        computing,
        alone,
        fastest,
        steps - done,
        may_be_alone=not training.in_loop,
        mixed=training.any_data,
    )
    way = await _best_way(node, training, exchange, gradient, choose, done)
    if not done or not way.acts_as(before):
        await _change(part, training, optimizer, before, way)
        if training.in_loop and node.rank == 0:
            slower = "; start one process only, which is faster" if way.gain < 1 else ""
            training.report(f"step {done + 1}: {way}{slower}")  # type: ignore[attr-defined]
    if way.alone < 0 and min(rates) > 0:
        part.shared[LOAD] = load_state(rates, done, total)
    (spent, *_) = await _gathered(node, training, node.now() - began)
    part.reset()
    return _lasting(way, done, steps, spent)


async def _speeds_of_loop(part: _Part, training: Training, total: int) -> tuple[list[float], float, Tensor]:
    """Return what `_measured_speeds` does, from the first steps of a user's own loop."""
    node, load = part.node, branch(part.shared, LOAD)
    sizes = divided(total, leaf(load, "rates").tolist())
    times: list[float] = leaf(branch(part.own, LOAD), "seconds").tolist()
    seconds = await _gathered(node, training, median(times) if times else part.step_seconds())
    rates = [size / each for size, each in zip(sizes, seconds, strict=True)]
    return rates, total / max(rates), training.initial()


async def _best_way(
    node: Node, training: Training, exchange: Exchange, update: Tensor, choose: Callable[..., Way], done: int
) -> Way:
    """Return the best way, whose exchange has been timed: so are all that could be better, by their bytes alone.

    Args:
        choose: returns the best one for given times of exchanges.
    """
    context = StepContext(done, node.rank, node.size, training.rand)
    silent = replace(exchange, on_update=None, on_scores=None)
    latency, rate = await _link_speed(node, training, update.numel())
    ways = exchanges(exchange, training.layout, node.size)
    used = [way.exchange(silent, training.layout) for way in ways]
    travelling = [latency + each.message_bytes(update) / rate for each in used]
    seconds, timed = [each - latency / 2 for each in travelling], set[int]()
    while True:
        way = choose(found=ways, exchanging=seconds, travelling=[] if training.in_loop else travelling)
        number = next((each for each, other in enumerate(ways) if other.exchanges_as(way)), -1)
        if way.alone >= 0 or number in timed:
            return way
        timed.add(number)
        if seconds[number] < _SLOW:
            state = used[number].init(update)
            seconds[number] = await _exchange_seconds(node, training, used[number], update, state, context)


def _lasting(way: Way, done: int, steps: int, spent: float) -> Way:
    """Return a way with the step at which it is reconsidered, after a whole number of periods.

    Args:
        spent: seconds of the last measurements.
    """
    if not way.seconds:
        return replace(way, until=steps)
    seconds = _SECONDS if way.alone < 0 else min(max(_SECONDS, spent / _SHARE), _LONGEST)
    until = done + max(_FEWEST, ceil(seconds / way.seconds))
    return replace(way, until=-(-until // way.period) * way.period)


async def _change(part: _Part, training: Training, optimizer: Optimizer, before: Way, way: Way) -> None:
    """Give all workers the state with which another way begins: that of the last one, or its average."""
    node = part.node
    if part.done:
        source = before.alone
        if source >= 0:
            part.own["parameters"] = await node.all_reduce(part.parameters.clone(), float(node.rank == source))
        averages = before.period > 1 and way.period == 1 and way.alone < 0
        if averages and training.in_loop:
            await training.average_optimizer(node)  # type: ignore[attr-defined]
        elif source >= 0 or averages:
            weight = 1 / node.size if source < 0 else float(node.rank == source)
            state = branch(part.own, "optimizer")
            part.own["optimizer"] = await _average(part, training, optimizer, state, weight)
    for name in ("exchange", "period"):  # of the last codec
        part.shared.pop(name, None)
        part.own.pop(name, None)
    part.shared["average"] = part.parameters.clone()


async def _of_one(
    part: _Part, training: Training, optimizer: Optimizer, source: int, parameters: Tensor, state: Tree
) -> tuple[Tensor, Tree]:
    """Return one worker's parameters (d,) and optimizer state on all workers."""
    weight = float(part.node.rank == source)
    parameters = await part.node.all_reduce(parameters.clone(), weight)
    return parameters, await _average(part, training, optimizer, state, weight)


async def _average(part: _Part, training: Training, optimizer: Optimizer, state: Tree, weight: float) -> Tree:
    """Return the weighted mean of the workers' optimizer states; one that has not trained yet learns their shapes."""
    node, initial = part.node, part.parameters
    update = optimizer.update(training.layout).at(part.done)
    zeros = torch.zeros_like(initial)
    _, like = await node.compute(update, initial.clone(), zeros, {}, 1.0, donate=True)
    held, mean_state = flatten(state), dict[str, Tensor]()
    for name, each in leaves(like):
        value = held.get(name, each)
        exact = value.clone() if value.is_floating_point() else value.double()
        total = await node.all_reduce(exact, weight)
        mean_state[name] = total if value.is_floating_point() else total.round().to(value.dtype)
    return nest(mean_state)


async def _gathered(node: Node, training: Training, number: float) -> list[float]:
    """Return the numbers of all workers, by rank."""
    mine = torch.tensor([number], dtype=torch.float64, device=training.initial().device)
    return [float(each) for (each,) in await node.all_gather((mine,))]


async def _measured_speeds(part: _Part, training: Training, total: int) -> tuple[list[float], float, Tensor]:
    """Return the samples per second of each worker, the seconds of a step of the fastest one alone, and a gradient.

    The seconds are 0 if no worker may have all data.
    """
    node, sizes = part.node, divided(total, [1.0] * part.node.size, training.smallest_batch)

    async def timed(sizes: list[int]) -> tuple[float, Tensor]:
        samples, began = training.divided_batch(node.rank, part.done, sizes, [0] * node.size), node.now()
        _, gradient = await node.compute(training.gradient, part.parameters, samples, samples=samples.size)
        return node.now() - began, gradient

    _, gradient = await timed(sizes)
    taken, _ = await timed(sizes)
    if taken < _QUICK:
        taken = min(taken, (await timed(sizes))[0])
    seconds = await _gathered(node, training, taken)
    if min(seconds) <= 0:
        return [0.0] * node.size, 0.0, gradient
    rates = [size / each for size, each in zip(sizes, seconds, strict=True)]
    fastest, alone = rates.index(max(rates)), 0.0
    if training.any_data and node.rank == fastest:
        alone, _ = await timed([total if rank == fastest else 0 for rank in range(node.size)])
    return rates, (await _gathered(node, training, alone))[fastest], gradient


async def _exchange_seconds(
    node: Node, training: Training, exchange: Exchange, update: Tensor, state: State, context: StepContext
) -> float:
    """Return the seconds of an exchange of an update, after one that opens the connections."""
    taken = list[float]()
    while len(taken) < 2 or (len(taken) < _ATTEMPTS and taken[-1] < _QUICK):
        began = node.now()
        _, state = await exchange(node, update.clone(), state, context, training.weights)
        taken.append(max(await _gathered(node, training, node.now() - began)))
    return min(taken[1:])


async def _link_speed(node: Node, training: Training, entries: int) -> tuple[float, float]:
    """Return the seconds of an all-reduce of one entry, and the bytes per second of one of up to so many."""
    start, count = 0.0, 1
    while True:
        began = node.now()
        await node.all_reduce(torch.zeros(count, device=training.initial().device))
        taken = max(await _gathered(node, training, node.now() - began))
        if count == 1 < entries:
            start, count = taken, min(entries, _ENTRIES)
        elif taken > start + _QUICK or count == entries:
            return start, 4 * count / (taken - start) if taken > start else inf
        else:
            count = min(8 * count, entries)


async def _train_alone(
    part: _Part,
    training: Training,
    optimizer: Optimizer,
    learning_rate: LearningRate,
    alone: int,
    total: int,
    until: int,
) -> None:
    """Train on one worker; the others commit its steps, and wait where the model is needed.

    Rank 0, whose times are recorded, follows step by step.
    """
    node, update = part.node, optimizer.update(training.layout)
    parameters, state = part.parameters, branch(part.own, "optimizer")
    sizes = [total if rank == alone else 0 for rank in range(node.size)]
    follows, sent = alone != 0 and node.supports_point_to_point, list[Awaitable[None]]()
    for step in range(part.done, until):
        loss = nan
        if node.rank == alone:
            samples = training.divided_batch(alone, step, sizes, [step * total] + [0] * (node.size - 1))
            loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
            factor = learning_rate(step, node.size)
            parameters, state = await node.compute(update.at(step), parameters, gradient, state, factor, donate=True)
            if follows:
                sent.append(node.send(0, (torch.tensor([step]),), _TICK))
                if len(sent) > 1:
                    await sent.pop(0)
        elif node.rank == 0 and follows:
            await node.recv(alone, (torch.tensor([step]),), _TICK)
        if node.should_checkpoint(step + 1):  # from which any of them may go on
            while sent:
                await sent.pop()
            parameters, state = await _of_one(part, training, optimizer, alone, parameters, state)
        part.commit(step + 1, loss, {}, {"parameters": parameters, "optimizer": state})
    for each in sent:
        await each
