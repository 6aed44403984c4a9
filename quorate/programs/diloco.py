"""DiLoCo: workers train locally; an outer optimizer uses the mean of their changes as its gradient.

With `overlap`, the communication of a synchronisation overlaps with further inner steps, and its result is applied that
many steps later. With `fragments`, the parameters are cut into as many parts of equal length, which are synchronised in
turn.

Sources: Douillard et al., "DiLoCo: distributed low-communication training of language models", arXiv 2311.08105, 2023,
algorithm 1; "Streaming DiLoCo with overlapping communication", arXiv 2501.18512, 2025, sections 2.2 and 2.3, where
fragments are made of layers.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Annotated, Literal

import torch
from torch import Tensor

from quorate.core._flat_views import get_template, materialize, move_state, read_slice
from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.registry import ADDED
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.exchange import Exchange, Weights
from quorate.programs import Messages, Plan, Traits, with_ending, with_plan, with_traits
from quorate.programs._delayed_average import require_valid_overlap
from quorate.programs._load_balancing import LoadBalancer, weights_at
from quorate.programs._outer_step import OuterStep, is_elementwise
from quorate.programs._transfer import Transfer, assign, choose_state_device, make_buckets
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


def _plan(size: int, *, period: Period, overlap: int = 0, keep: float = 0.5, fragments: int = 1, **_: object) -> Plan:
    """Validate period, overlap, `keep` and `fragments`; return a `Plan` in which all ranks train."""
    if stateful(period).needs:
        raise RecipeError("`diloco` needs a fixed period, not an adaptive one", '[period]\nname = "every"\ntau = 50')
    require_valid_overlap(overlap)
    if not 0 <= keep <= 1:
        raise RecipeError(f"`keep` is a fraction in [0, 1]; got {keep}", "keep = 0.5")
    if fragments < 1:
        raise RecipeError(f"`fragments` is a number of parts, at least 1; got {fragments}", "fragments = 1")
    idle: dict[str, str] = {}
    if not overlap:
        idle["program.keep"] = "`overlap` is 0"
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
        return outer.to(leaf(own, "local").device)
    places, exchanges = _split_into_fragments(training, exchange, fragments)
    replica = _Replica(node, training, exchanges, AVERAGE, places, 0.0, outer.device, shared, own)
    weights = weights_at(training, shared, batch, node.size)
    last = (int(leaf(shared, "meetings")) - 1) % fragments if stateful(period).due({}, step) else None
    for number, name in enumerate(places):
        if number != last:
            replica.synchronise(name, step, weights)
            await replica.average(name)
    return replica.parameters.to(replica.local.device)


def _split_into_fragments(
    training: Training, exchange: Exchange, count: int
) -> tuple[dict[str, slice], dict[str, Exchange]]:
    """Return each fragment's slice of the parameters (d,) and its exchange, by fragment name."""
    d = training.layout.numel
    places = {str(number): slice(d * number // count, d * (number + 1) // count) for number in range(count)}
    layouts = {name: training.layout.between(place.start, place.stop) for name, place in places.items()}
    return places, {name: exchange.laid_out(layout) for name, layout in layouts.items()}


@with_traits(
    Traits(
        resumable_in_loop=True,
        accepts_sharded_model=True,
        works_in_place=True,
        steps_locally=True,
        has_outer_state=True,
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

    Returns:
        The outer parameters (d,), bitwise equal on all workers.
    """
    update = optimizer.update(training.layout)
    period = stateful(period)
    initial = training.initial()
    device = choose_state_device(initial, offload)
    like = get_template(initial, device)
    places, exchanges = _split_into_fragments(training, exchange, fragments)
    names = list(places)
    start, shared, own = node.restore(
        {"parameters": initial, "meetings": torch.tensor(0), "outer": {}, "coming": {}},
        {
            "local": initial,
            "optimizer": {},
            "exchange": {name: exchanges[name].init(like[place]) for name, place in places.items()},
        },
    )
    replica = _Replica(node, training, exchanges, outer_optimizer, places, keep, device, shared, own)
    optimizer_state = branch(own, "optimizer")
    synchronisations = int(leaf(shared, "meetings"))
    balancer = LoadBalancer(node, training, batch, load_balancing, shared, own)
    del shared, own  # their tensors may be replaced

    for step in range(start, steps):
        done = step + 1
        factor = learning_rate(step, node.size)
        began = node.now()
        samples = balancer.batch(step)
        loss, gradient = await node.compute(training.gradient, replica.local, samples, samples=samples.size)
        replica.local, optimizer_state = await node.compute(
            update.at(step), replica.local, gradient, optimizer_state, factor, donate=True
        )
        del gradient  # it is as large as the model
        balancer.add_step(node.now() - began)

        if period.due({}, done):
            name = names[synchronisations % fragments]
            synchronisations += 1
            if name in replica.pending:
                await replica.outer_step(name, done)
            replica.synchronise(name, done, balancer.weights, overlaps=overlap > 0)
        just_started = [name for name, started in replica.pending.items() if started == done]
        for name in [name for name, started in replica.pending.items() if done >= min(started + overlap, steps)]:
            await replica.outer_step(name, done)
        if done == steps:
            for name in names:
                if name not in just_started:
                    replica.synchronise(name, done, balancer.weights)
                    await replica.average(name)

        if period.due({}, done) and balancer.due():
            await replica.wait()  # no other collective may be in progress
            await balancer.balance(done)
        node.commit(
            done,
            loss,
            await replica.shared_state(node.should_checkpoint(done))
            | {"meetings": torch.tensor(synchronisations), **balancer.shared_state()},
            replica.own_state() | {"optimizer": optimizer_state, **balancer.own_state()},
        )
    return replica.parameters.to(initial.device)


class _Replica:
    """The outer parameters, a worker's local ones, and the outer gradients in transit.

    Args:
        device: where the outer parameters and the states of outer optimizer and codec are kept.
    """

    def __init__(
        self,
        node: Node,
        training: Training,
        exchanges: Mapping[str, Exchange],
        optimizer: OuterOptimizer,
        places: dict[str, slice],
        keep: float,
        device: torch.device,
        shared: Tree,
        own: Tree,
    ) -> None:
        """Restore outer and local parameters, each fragment's state, and pending outer gradients."""
        self._node = node
        self._training = training
        self._optimizer = optimizer
        self._places = places
        self._keep = keep
        self.parameters = materialize(leaf(shared, "parameters"), device)
        self.local = leaf(own, "local")
        self._optimizer_states = {name: move_state(branch(branch(shared, "outer"), name), device) for name in places}
        self._transfers: dict[str, Transfer] = {}
        for name, place in places.items():
            buckets = make_buckets(node, exchanges[name], self.local, place, splits=is_elementwise(optimizer))
            self._transfers[name] = Transfer(buckets, move_state(branch(branch(own, "exchange"), name), device))
        self.pending: dict[str, int] = {}
        """For each fragment whose outer gradient is not applied yet, the steps done when it was synchronised."""
        for name in branch(shared, "coming"):
            saved = branch(branch(shared, "coming"), name)
            self.pending[name] = int(leaf(saved, "met"))
            self._transfers[name].restore(leaf(saved, "average"))

    def synchronise(self, name: str, done: int, weights: Weights, *, overlaps: bool = False) -> None:
        """Start to average the changes of a fragment."""
        rand = self._training.rand.fold("fragment", name)
        context = StepContext(done - 1, self._node.rank, self._node.size, rand)
        self._transfers[name].start(partial(self._read_change, name), context, weights, overlaps=overlaps)
        self.pending[name] = done

    def _locate(self, name: str, bucket: slice) -> slice:
        """Return the slice of the parameters (d,) that a bucket of a fragment holds."""
        offset = self._places[name].start
        return slice(offset + bucket.start, offset + bucket.stop)

    def _read_change(self, name: str, bucket: slice, out: Tensor) -> Tensor:
        """Write the outer parameters less the local ones into `out`, for a bucket of a fragment."""
        place = self._locate(name, bucket)
        return torch.sub(self.parameters[place].to(out.device), read_slice(self.local, place, out), out=out)

    async def outer_step(self, name: str, done: int) -> None:
        """Apply a fragment's outer gradient by the outer optimizer."""
        keep = self._keep if done > self.pending[name] else 0.0
        self._optimizer_states[name] = await self._apply_outer_gradient(
            name, self._optimizer, self._optimizer_states[name], keep
        )

    async def average(self, name: str) -> None:
        """Set a fragment to the mean of the workers' local parameters."""
        await self._apply_outer_gradient(name, AVERAGE, {}, 0.0)

    async def _apply_outer_gradient(self, name: str, optimizer: OuterOptimizer, state: Tree, keep: float) -> Tree:
        """Step a fragment of the outer parameters, merge it into the local ones, and return the optimizer's state."""
        fragment = self._places[name]
        first_buffer = len(self.parameters) - self._training.layout.buffers
        async for bucket, gradient in self._transfers[name]:
            place = self._locate(name, bucket)
            buffers = max(0, place.stop - max(place.start, first_buffer))
            step = OuterStep(optimizer, fragment.start, fragment.stop, buffers, bucket.start)
            self.parameters, state = await self._node.compute(step, self.parameters, gradient, state, donate=True)
            merged = self.parameters[place].to(gradient, copy=True)
            if keep:
                merged.lerp_(read_slice(self.local, place, torch.empty_like(merged)), keep)
            self.local = await assign(self._node, self.local, place, merged)
        del self.pending[name]
        return state

    async def wait(self) -> None:
        """Wait for all outer gradients in transit."""
        for name in self.pending:
            await self._transfers[name].wait()

    async def shared_state(self, saved: bool) -> dict[str, Tensor | Tree]:
        """Return the state that is equal on all workers; for a checkpoint, wait for all outer gradients."""
        coming = {}
        if saved:
            await self.wait()
            for name, started in self.pending.items():
                coming[name] = {"average": self._transfers[name].join(), "met": torch.tensor(started)}
        return {"parameters": self.parameters, "outer": dict(self._optimizer_states), "coming": coming}

    def own_state(self) -> dict[str, Tensor | Tree]:
        """Return this worker's state, without the inner optimizer's."""
        return {"local": self.local, "exchange": {name: each.state for name, each in self._transfers.items()}}


def merge(local: Tensor, outer: Tensor, place: slice, keep: float) -> Tensor:
    """Return local parameters (d,) in which a fragment is `keep` times itself plus (1 - keep) times the outer one."""
    local = local.clone()
    local[place] = torch.lerp(outer[place], local[place], keep) if keep else outer[place]
    return local
